//! Translates a regular expression of PostgreSQL into the syntax of the `regex` crate, or refuses it.

use datafusion::common::{Result, exec_err};

const MAX_DEPTH: usize = 100;

/// The classes that the `regex` crate would limit to ASCII.
const CLASSES: [(&str, &str); 5] = [
    ("alpha", r"\p{Alphabetic}"),
    ("alnum", r"\p{Alphabetic}\d"),
    ("upper", r"\p{Uppercase}"),
    ("lower", r"\p{Lowercase}"),
    ("word", r"\w"),
];

#[derive(Default)]
pub(super) struct Pattern {
    pub text: String,
    /// The same with all alternatives in reverse order. A group has the same name in both.
    pub mirrored: String,
    pub is_global: bool,
    /// Whether it has alternatives, or a group with a quantifier.
    pub has_choice: bool,
    pub has_greedy: bool,
    pub has_lazy: bool,
    /// The lowest number of a group that can match more than once.
    pub first_repeated_group: Option<usize>,
    /// A bound on the length of a match, if nothing is repeated.
    pub max_bytes: Option<usize>,
}

struct Parser<'a> {
    rest: &'a str,
    /// Whether a line end counts as the edge of the text.
    is_by_line: bool,
    groups: usize,
    pattern: Pattern,
}

impl Pattern {
    pub(super) fn parse(written: &str, flags: &str) -> Result<Pattern> {
        let embedded = written.strip_prefix("(?").and_then(|rest| rest.split_once(')'));
        let embedded = embedded.filter(|(flags, _)| flags.starts_with(char::is_alphabetic));
        let (more_flags, rest) = embedded.unwrap_or(("", written));
        let pattern = Pattern { max_bytes: Some(4 * rest.len()), ..Pattern::default() };
        let (mut parser, mut ignores_case) = (Parser { rest, is_by_line: false, groups: 0, pattern }, false);
        for flag in flags.chars().chain(more_flags.chars()) {
            match flag {
                'g' => parser.pattern.is_global = true,
                'i' | 'c' => ignores_case = flag == 'i',
                'm' | 'n' | 's' => parser.is_by_line = flag != 's',
                _ => return unsupported(&format!("the flag {flag}")),
            }
        }
        let case = if ignores_case { "(?i)" } else { "" };
        let lines = if parser.is_by_line {
            "(?m)"
        } else if rest.contains('.') {
            "(?s)"
        } else {
            ""
        };
        let [text, mirrored] = parser.alternatives(0)?.map(|text| format!("{case}{lines}{text}"));
        if parser.rest.is_empty() { Ok(Pattern { text, mirrored, ..parser.pattern }) } else { unsupported("a lone )") }
    }
}

impl Parser<'_> {
    /// Reads up to `)` or the end, and returns the translation and its mirror.
    fn alternatives(&mut self, depth: usize) -> Result<[String; 2]> {
        let (mut texts, mut mirrors) = (Vec::new(), Vec::new());
        loop {
            let (mut text, mut mirror) = (String::new(), String::new());
            while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
                let (is_group, next_group) = (self.eat("("), self.groups + 1);
                let atom = if is_group { self.group(depth + 1)? } else { self.atom().map(|one| [one.clone(), one])? };
                let quantifier = self.quantifier()?;
                self.pattern.has_choice |= is_group && !quantifier.is_empty();
                if quantifier.starts_with(['*', '+', '{']) {
                    let repeated = (next_group..=self.groups).take(1).chain(self.pattern.first_repeated_group);
                    (self.pattern.first_repeated_group, self.pattern.max_bytes) = (repeated.min(), None);
                }
                text.extend([&*atom[0], &quantifier]);
                mirror.extend([&*atom[1], &quantifier]);
            }
            texts.push(text);
            mirrors.push(mirror);
            if !self.eat("|") {
                mirrors.reverse();
                return Ok([texts.join("|"), mirrors.join("|")]);
            }
            self.pattern.has_choice = true;
        }
    }

    fn group(&mut self, depth: usize) -> Result<[String; 2]> {
        let captures = !self.eat("?:");
        if self.rest.starts_with('?') {
            return unsupported("a group with (?");
        } else if depth > MAX_DEPTH {
            return unsupported(&format!("a depth of more than {MAX_DEPTH} groups"));
        }
        self.groups += usize::from(captures);
        let kind = if captures { format!("<g{}>", self.groups) } else { ":".to_owned() };
        let texts = self.alternatives(depth)?;
        if self.eat(")") { Ok(texts.map(|text| format!("(?{kind}{text})"))) } else { unsupported("a lone (") }
    }

    fn atom(&mut self) -> Result<String> {
        if self.is_at_quantifier() {
            return unsupported("a quantifier without an operand");
        }
        match self.letter()? {
            '[' => self.class(),
            '\\' => self.escape(),
            special @ ('.' | '^' | '$') => Ok(special.to_string()),
            plain => Ok(literal(plain)),
        }
    }

    fn is_at_quantifier(&self) -> bool {
        matches!(self.rest.as_bytes(), [b'*' | b'+' | b'?', ..] | [b'{', b'0'..=b'9', ..])
    }

    fn quantifier(&mut self) -> Result<String> {
        if !self.is_at_quantifier() {
            return Ok(String::new());
        }
        let mut text = self.letter()?.to_string();
        while text.starts_with('{') && !text.ends_with('}') {
            text.push(self.letter()?);
        }
        let (is_lazy, varies) = (self.eat("?"), text.len() == 1 || text.contains(','));
        self.pattern.has_lazy |= varies && is_lazy;
        self.pattern.has_greedy |= varies && !is_lazy;
        Ok(if is_lazy { text + "?" } else { text })
    }

    fn class(&mut self) -> Result<String> {
        let (is_negated, mut items) = (self.eat("^"), String::new());
        while items.is_empty() || !self.eat("]") {
            items += &self.class_item()?;
            if !self.rest.starts_with("-]") && self.eat("-") {
                items.extend(["-", &self.class_item()?]);
            }
        }
        let line_end = if self.is_by_line { r"\n" } else { "" };
        Ok(if is_negated { format!("[^{items}{line_end}]") } else { format!("[{items}]") })
    }

    fn class_item(&mut self) -> Result<String> {
        if let Some((_, class)) = CLASSES.iter().find(|(name, _)| self.eat(&format!("[:{name}:]"))) {
            return Ok((*class).to_owned());
        }
        let ascii = ["[:ascii:]", "[:blank:]", "[:cntrl:]", "[:digit:]", "[:punct:]", "[:space:]", "[:xdigit:]"];
        if let Some(class) = ascii.into_iter().find(|class| self.eat(class)) {
            return Ok(class.to_owned());
        }
        match self.letter()? {
            '[' if self.rest.starts_with([':', '.', '=']) => unsupported("this class of characters"),
            '\\' => self.escape(),
            plain => Ok(literal(plain)),
        }
    }

    fn escape(&mut self) -> Result<String> {
        let other = match self.letter()? {
            'b' => r"\x08",
            'B' => r"\\",
            'd' => "[0-9]",
            'D' => "[^0-9]",
            'e' => r"\x1b",
            'm' => r"\<",
            'M' => r"\>",
            'y' => r"\b",
            'Y' => r"\B",
            'Z' => r"\z",
            // The spaces at which no line may break do not count.
            's' => r"[\s--[\x85\xa0\u2007\u202f]]",
            'S' => r"[\S\x85\xa0\u2007\u202f]",
            kind @ ('x' | 'u' | 'U') => {
                let limit = if kind == 'u' { 4 } else { 8 };
                let count = self.rest.bytes().take(limit).take_while(u8::is_ascii_hexdigit).count();
                let (digits, rest) = self.rest.split_at(count);
                self.rest = rest;
                return Ok(format!(r"\x{{{digits}}}"));
            }
            // PostgreSQL has no Unicode properties, so they keep their meaning.
            kind @ ('p' | 'P') if let Some((name, rest)) = self.rest.split_once('}') => {
                self.rest = rest;
                return Ok(format!(r"\{kind}{name}}}"));
            }
            same if "aAfnrtvwWz".contains(same) => return Ok(format!(r"\{same}")),
            other if other.is_alphanumeric() => return unsupported(&format!(r"\{other}")),
            plain => return Ok(literal(plain)),
        };
        Ok(other.to_owned())
    }

    fn eat(&mut self, text: &str) -> bool {
        self.rest.strip_prefix(text).map(|rest| self.rest = rest).is_some()
    }

    fn letter(&mut self) -> Result<char> {
        let Some(letter) = self.rest.chars().next() else { return exec_err!("a regular expression is incomplete") };
        self.rest = &self.rest[letter.len_utf8()..];
        Ok(letter)
    }
}

fn literal(letter: char) -> String {
    regex::escape(&letter.to_string())
}

fn unsupported<T>(what: &str) -> Result<T> {
    exec_err!("{what} is not supported in a regular expression")
}

//! Parses callgrind's output and derives the per-message instruction counts from two runs with different message
//! counts.

use std::collections::{BTreeMap, HashMap};

/// The callgrind options that produce the format that [`Profile::parse`] expects.
pub(super) const FORMAT: [&str; 4] =
    ["--dump-instr=yes", "--dump-line=no", "--compress-pos=no", "--compress-strings=no"];

/// The execution counts of the program's own instructions, by object and address. Shared libraries are excluded,
/// because they select code according to the processor.
pub(super) struct Profile<'a>(HashMap<(&'a str, &'a str), Instruction<'a>>);

/// One machine instruction: the function that contains it and how often it was executed.
#[derive(Default, Clone, Copy)]
struct Instruction<'a> {
    function: &'a str,
    runs: u64,
}

impl<'a> Profile<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        let mut instructions = HashMap::new();
        let (mut object, mut function) = ("", "");
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            match line.split_once(['=', ' ']) {
                Some(("ob", path)) => object = path.rsplit('/').next().unwrap_or(path),
                Some(("fn", name)) => function = name,
                // The next line is the inclusive cost of the call, which is already counted in the callee.
                Some(("calls", _)) => drop(lines.next()),
                Some((address, runs)) if address.starts_with("0x") && !object.contains(".so") => {
                    instructions.entry((object, address)).or_insert(Instruction { function, runs: 0 }).runs +=
                        runs.parse().unwrap_or(0);
                }
                _ => {}
            }
        }
        Profile(instructions)
    }

    /// Returns the instructions per message by function. `messages` is how many more messages this run had than
    /// `shorter`.
    ///
    /// Each instruction's count per message is rounded down to a whole number, unless it is within a tenth of the next
    /// one. Work that occurs only when threads happen to contend is therefore not counted.
    pub(super) fn per_message(&self, shorter: &Profile, messages: u64) -> BTreeMap<String, u64> {
        let mut functions = BTreeMap::new();
        for (location, Instruction { function, runs }) in &self.0 {
            let more = runs.saturating_sub(shorter.0.get(location).map_or(0, |instruction| instruction.runs));
            if let each @ 1.. = (more + messages / 10) / messages {
                *functions.entry((*function).to_owned()).or_default() += each;
            }
        }
        functions
    }
}

#[cfg(test)]
mod tests {
    use super::Profile;

    #[test]
    fn only_what_the_program_does_for_every_message_counts() {
        let text = |each: u64, timer: u64| {
            format!(
                "events: Ir\nob=/a.so/hulse\nfn=start\n0x1 5000\nfn=timer\n0x2 {timer}\n\
                 fn=publish\n0x3 {each}\ncob=/lib/libc.so.6\ncfn=memcpy\ncalls={each} 0x9\n0x3 {each}000\n0x4 {each}\n0x4 {each}\n\
                 ob=/lib/libc.so.6\nfn=memcpy\n0x9 {each}000\n"
            )
        };
        let counted = Profile::parse(&text(108, 70)).per_message(&Profile::parse(&text(10, 1)), 100);
        assert_eq!(Vec::from_iter(counted), [("publish".to_owned(), 3)]);
    }
}

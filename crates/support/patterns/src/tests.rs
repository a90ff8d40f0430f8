use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::*;

#[test]
fn a_pattern_matches_the_whole_names_that_it_matches_in_java() {
    for (text, is_linear, matching, others) in [
        (r"a|b\d", true, &["a", "b1"][..], &["ab1", "b1\n", "b٣"][..]),
        (r"\Qa.b\E\w\b.", true, &["a.bcü"], &["a-bcü", "a.büü"]),
        (r"\\Q.\<\h", true, &[r"\Qa< "], &[r"\Qa<f"]),
        (r"(?!.*-DLQ).*", false, &["orders", "größe", ""], &["orders-DLQ", "a-DLQ-b"]),
        (r"\Qt/n.\E(?!\d).*(?<!-RETRY)", false, &["t/n.a"], &["t/nxa", "t/n.1", "t/n.a-RETRY"]),
        (r"(?=a)a|b", false, &["a", "b"], &["ab"]),
        (r"(?>a+)b\b", false, &["aab"], &["aa"]),
    ] {
        let pattern = Pattern::whole(text).unwrap();
        assert_eq!(pattern.is_linear(), is_linear, "{text}");
        let mut matcher = pattern.matcher();
        for (names, expected) in [(matching, true), (others, false)] {
            for name in names {
                assert_eq!((pattern.matches(name), matcher(name)), (expected, Ok(expected)), "{text} on {name}");
            }
        }
    }
    assert!(Pattern::compile("b(?!c)", Extent::AnyPart, 1 << 10).unwrap().matches("abd"));
}

#[test]
fn a_mistake_is_told_from_a_pattern_that_another_engine_may_take() {
    for text in ["(", "a)(b", "(?=a))(b", r"a\", "(?=a"] {
        assert!(matches!(Pattern::whole(text), Err(PatternError::Invalid(_))), "{text}");
    }
    for text in [r"(a)\1", "(?(", "(?<=a+)", r"\p{javaLowerCase}"] {
        assert!(matches!(Pattern::whole(text), Err(PatternError::Unsupported(_))), "{text}");
    }
    for text in [r"\pL{999}", "a{1000}{1000}{1000}", "(?:(?:(?=a)a){9999}){9999}", "(?:(?=a)a){0,99999}"] {
        assert_eq!(Pattern::whole(text).unwrap_err(), PatternError::TooLarge, "{text}");
    }
}

#[test]
fn the_steps_and_the_memory_of_a_match_are_bounded() {
    let exponential = Pattern::whole("(?:(?=a)a|a)*b|a*").unwrap();
    assert_eq!(["aaa", &"a".repeat(255)].map(exponential.matcher()), [Ok(true), Err(Undecided)]);
    assert!(Pattern::whole(r"\w{19}").unwrap().memory_bytes() < 16 << 10);
}

/// Patterns are matched in tasks whose panic ends the process.
#[test]
#[ignore = "long"]
fn no_drawn_pattern_panics() {
    let parts = r"(?= (?! (?<= (?<! (?> ( (?i) (?x) (?# ) ) ) ) | * + ? {2} {0,2} { [ ] ^ $ . \ \b \w \x \Q \E a ä";
    let parts = Vec::from_iter(parts.split(' '));
    let mut random = StdRng::seed_from_u64(0);
    let mut matches = 0;
    for extent in [Extent::Whole, Extent::AnyPart].repeat(10_000) {
        let text = String::from_iter((0..5).map(|_| *parts.choose(&mut random).unwrap()));
        if let Ok(pattern) = Pattern::compile(&format!("{text}(?!b)"), extent, 32 << 10) {
            matches += ["", "a", "äa ä"].iter().filter(|name| pattern.matches(name)).count();
        }
    }
    assert!(matches > 100, "{matches}");
}

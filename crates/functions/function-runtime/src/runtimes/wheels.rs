//! Which wheels of a package are installed, and where their files go. The rules are those of Python's specifications
//! "Binary distribution format" and "Platform compatibility tags".

use std::collections::BTreeMap;

use serde::Deserialize;

/// The tags that an interpreter supports, the most specific first.
#[derive(Deserialize)]
pub(crate) struct Tags {
    /// `PYTHON-ABI`, such as `cp311-abi3`.
    pub interpreters: Vec<String>,
    pub platforms: Vec<String>,
}

/// One wheel for each distribution.
pub(crate) struct Selection<'a> {
    pub wheels: Vec<&'a str>,
    /// Why pip would refuse the wheels. `create` refuses them too, but a function that is already stored still starts.
    pub problem: Option<String>,
}

/// An entry of an archive, named `DISTRIBUTION-VERSION[-BUILD]-PYTHON-ABI-PLATFORM.whl`.
struct Wheel<'a> {
    path: &'a str,
    version: &'a str,
    build: u64,
    /// The smallest is the best. `None` if the interpreter supports none of its tags.
    rank: Option<Rank>,
}

/// Whether it is for any platform, and the places of its tags in [`Tags`].
type Rank = (bool, usize, usize);

/// Chooses the wheel of each distribution that fits the interpreter best.
pub(crate) fn select<'a>(paths: impl IntoIterator<Item = &'a str>, tags: &Tags) -> Selection<'a> {
    let mut distributions = BTreeMap::<String, Vec<Wheel<'a>>>::new();
    for (name, wheel) in paths.into_iter().map(|path| parse(path, tags)) {
        distributions.entry(name).or_default().push(wheel);
    }
    let mut selection = Selection { wheels: Vec::new(), problem: None };
    for (name, all) in distributions {
        let fitting: Vec<&Wheel<'a>> = all.iter().filter(|wheel| wheel.rank.is_some()).collect();
        let Some(last) = fitting.last() else {
            let best = |tags: &[String]| tags.first().cloned().unwrap_or_default();
            selection.problem.get_or_insert(format!(
                "{:?} is not a supported wheel on this worker, which has {} on {}; pack a wheel of {name} for that",
                all[0].path,
                best(&tags.interpreters),
                best(&tags.platforms)
            ));
            selection.wheels.extend(all.last().map(|wheel| wheel.path));
            continue;
        };
        if let Some(other) = fitting.iter().find(|wheel| wheel.version != last.version) {
            let (one, other) = (other.path, last.path);
            selection.problem.get_or_insert(format!("{one:?} and {other:?} are two versions of {name}; pack only one"));
        }
        let candidates = fitting.iter().filter(|wheel| wheel.version == last.version);
        selection.wheels.extend(candidates.min_by_key(|wheel| (wheel.rank, !wheel.build)).map(|wheel| wheel.path));
    }
    selection
}

/// Returns where an entry of a wheel goes, as with `pip install --target`.
pub(crate) fn destination(entry: &str) -> String {
    let mut parts = entry.splitn(3, '/');
    let (Some(top), Some(scheme), Some(rest)) = (parts.next(), parts.next(), parts.next()) else { return entry.into() };
    // An absolute path would lead out of the directory.
    let rest = rest.trim_start_matches('/');
    match scheme {
        _ if !top.ends_with(".data") => entry.into(),
        "purelib" | "platlib" | "data" => rest.into(),
        "scripts" => format!("bin/{rest}"),
        "headers" => format!("include/{rest}"),
        _ => entry.into(),
    }
}

/// Returns the normalized name of the distribution, and the wheel. A name without tags fits every interpreter.
fn parse<'a>(path: &'a str, tags: &Tags) -> (String, Wheel<'a>) {
    let stem = path.rsplit('/').next().unwrap_or(path).trim_end_matches(".whl");
    let parts: Vec<&str> = stem.split('-').collect();
    let [name, version, ref build @ .., pythons, abis, platforms] = parts[..] else {
        return (path.to_owned(), Wheel { path, version: "", build: 0, rank: Some(Rank::default()) });
    };
    let has = |set: &str, tag: &str| set.split('.').any(|member| member.eq_ignore_ascii_case(tag));
    let interpreter = (tags.interpreters.iter())
        .position(|tag| tag.split_once('-').is_some_and(|(python, abi)| has(pythons, python) && has(abis, abi)));
    let platform = tags.platforms.iter().position(|tag| has(platforms, tag));
    let rank = interpreter.zip(platform).map(|(interpreter, platform)| (platforms == "any", interpreter, platform));
    let digits = build.first().and_then(|build| build.split(|letter: char| !letter.is_ascii_digit()).next());
    let words: Vec<&str> = name.split(['_', '.']).filter(|word| !word.is_empty()).collect();
    let build = digits.and_then(|digits| digits.parse().ok()).unwrap_or(0);
    (words.join("-").to_lowercase(), Wheel { path, version, build, rank })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `given` and `chosen` are names without `.whl`, separated by spaces.
    fn check(given: &str, chosen: &str, problem: &str) {
        let paths: Vec<String> = given.split(' ').map(|name| format!("f/deps/{name}.whl")).collect();
        let selection = select(paths.iter().map(String::as_str), &crate::fuzz::sample_tags());
        let names: Vec<&str> = selection.wheels.iter().map(|path| &path[7..path.len() - 4]).collect();
        assert_eq!(names.join(" "), chosen);
        let found = selection.problem.unwrap_or_default();
        assert!(found.contains(problem) && found.is_empty() == problem.is_empty(), "{given}: {found}");
    }

    #[test]
    fn each_distribution_gets_the_wheel_that_fits_best() {
        let native = "a-1-cp311-cp311-manylinux_2_17_x86_64.manylinux2014_x86_64";
        check(&format!("a-1-py3-none-any {native} a-1-cp39-abi3-linux_x86_64 a-1-cp311-cp311-win_amd64"), native, "");
        check("a-1-py3-none-any a-1-py3-none-linux_x86_64", "a-1-py3-none-linux_x86_64", "");
        check("a-1-py2.py3-none-any a-2-cp312-cp312-linux_x86_64", "a-1-py2.py3-none-any", "");
        check("a-1-10b-py3-none-any a-1-9-py3-none-any a-1-py3-none-any", "a-1-10b-py3-none-any", "");
        check("b-1-py3-none-any a-1-py3-none-any x-1 x-2", "a-1-py3-none-any b-1-py3-none-any x-1 x-2", "");
    }

    #[test]
    fn what_pip_refuses_is_a_problem() {
        check("a_b-2-py3-none-any A.B-1-py3-none-any", "A.B-1-py3-none-any", "two versions of a-b");
        check("a-1-cp311-cp311-win_amd64", "a-1-cp311-cp311-win_amd64", "has cp311-cp311 on manylinux_2_17_x86_64");
    }

    #[test]
    fn the_data_directory_is_spread() {
        for (entry, expected) in [
            ("a/purelib/b.py", "a/purelib/b.py"),
            ("a-1.data/purelib/a/b.py", "a/b.py"),
            ("a-1.data/platlib//etc/b.so", "etc/b.so"),
            ("a-1.data/scripts/run", "bin/run"),
            ("a-1.data/other/x", "a-1.data/other/x"),
        ] {
            assert_eq!(destination(entry), expected);
        }
    }
}

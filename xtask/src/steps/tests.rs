use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use super::*;
use crate::git::TestRepository;

const PRESENT: Prerequisite = Prerequisite { provide: || true, advice: "install a" };
const ABSENT: Prerequisite = Prerequisite { provide: || false, advice: "install b" };

/// Runs steps as a new process would, and returns the names of those that began. A step is a letter, and passes unless
/// a sign follows: `!` fails, `^` is interrupted, `?` lacks a program, `~` skips a test, and `*` edits a file.
fn run_as(repository: &TestRepository, if_missing: IfMissing, earlier: EarlierResults, steps: &str) -> String {
    let began = Rc::new(RefCell::new(String::new()));
    let step = |word: &str| {
        let name = word[..1].to_owned();
        let sign = word.chars().nth(1);
        let began = began.clone();
        let file = repository.path.join("README");
        Step::with_skips(name.clone(), if sign == Some('?') { &[PRESENT, ABSENT] } else { &[PRESENT] }, move || {
            began.borrow_mut().push_str(&name);
            match sign {
                Some('!') => Err(Failed("failed".to_owned())),
                Some('^') => resume_unwind(Box::new(())),
                Some('~') => Ok(vec!["no Go".to_owned()]),
                Some('*') => std::fs::write(&file, "edited").map(|()| Vec::new()).map_err(xtask::run::failed),
                _ => Ok(Vec::new()),
            }
        })
    };
    let steps = Vec::from_iter(steps.split(' ').map(step));
    let mut runner = Runner::new(if_missing);
    if let Ok(journal) = Journal::open(&repository.path, &repository.target) {
        runner.use_journal(journal, earlier);
    }
    drop(catch_unwind(AssertUnwindSafe(|| runner.run_all(&steps))));
    began.take()
}

fn run(repository: &TestRepository, steps: &str) -> String {
    run_as(repository, IfMissing::Skip, EarlierResults::Take, steps)
}

#[test]
fn an_interrupted_check_goes_on_where_it_stopped() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "a b c^ d"), "abc");
    assert_eq!(run(&repository, "a b c d"), "cd");
    assert_eq!(run(&repository, "a b c d"), "");
}

#[test]
fn no_result_is_taken_from_another_commit_even_with_the_same_files() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "a b^"), "ab");
    repository.commit();
    assert_eq!(run(&repository, "a b"), "ab");
    repository.git(&["checkout", "HEAD~1"]);
    assert_eq!(run(&repository, "a b"), "b");
}

#[test]
fn uncommitted_changes_neither_take_nor_leave_results() {
    for file in ["README", "untracked"] {
        let repository = TestRepository::new();
        assert_eq!(run(&repository, "a"), "a");
        repository.write(file, "edited");
        assert_eq!(run(&repository, "a b"), "ab");
        repository.git(&["add", "--all"]);
        repository.git(&["reset", "--hard"]);
        assert_eq!(run(&repository, "a b"), "b");
    }
}

#[test]
fn an_edit_during_a_step_ends_the_taking_and_recording() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "c"), "c");
    assert_eq!(run(&repository, "a b* c d"), "abcd");
    repository.git(&["reset", "--hard"]);
    assert_eq!(run(&repository, "a b c d"), "bd");
}

#[test]
fn a_commit_during_a_run_outdates_the_journal() {
    let repository = TestRepository::new();
    let journal = Journal::open(&repository.path, &repository.target).unwrap();
    journal.check_current().unwrap();
    repository.commit();
    assert!(journal.check_current().unwrap_err().0.starts_with("the commit has changed"));
}

#[test]
fn a_failed_or_skipped_step_is_not_finished() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "a! b? c"), "ac");
    assert_eq!(run(&repository, "a b c"), "ab");
}

#[test]
fn a_run_that_takes_no_results_replaces_them() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "a b"), "ab");
    assert_eq!(run_as(&repository, IfMissing::Skip, EarlierResults::RunAgain, "a b! c"), "abc");
    assert_eq!(run(&repository, "a b c"), "b");
}

#[test]
fn a_strict_run_repeats_a_step_in_which_a_lenient_one_has_skipped_tests() {
    let repository = TestRepository::new();
    assert_eq!(run(&repository, "a b~"), "ab");
    assert_eq!(run(&repository, "a b~"), "");
    assert_eq!(run_as(&repository, IfMissing::Fail, EarlierResults::Take, "a b~"), "b");
    assert_eq!(run_as(&repository, IfMissing::Fail, EarlierResults::Take, "a b~"), "");
}

#[test]
fn a_commit_keeps_its_seed_until_its_results_are_discarded() {
    let repository = TestRepository::new();
    let open = || Journal::open(&repository.path, &repository.target).unwrap();
    let first = open().seed().unwrap();
    assert_eq!(run(&repository, "a"), "a");
    assert_eq!(open().seed().unwrap(), first);
    open().forget_all().unwrap();
    assert_eq!(run(&repository, "a"), "a");
    let second = open().seed().unwrap();
    assert_ne!(second, first);
    repository.commit();
    assert_ne!(open().seed().unwrap(), second);
}

#[test]
fn a_step_without_its_prerequisite_is_listed_and_every_failure_is_reported() {
    let fails = |name| Step::new(name, &[PRESENT], || Err(Failed("ran".to_owned())));
    let steps = [Step::new("first", &[PRESENT, ABSENT], || panic!("must not run")), fails("second"), fails("third")];
    let mut runner = Runner::new(IfMissing::Skip);
    assert_eq!(runner.skipped(), "");
    assert_eq!(runner.run_all(&steps).unwrap_err().0, "second: ran\nthird: ran");
    assert!(runner.skipped().ends_with(":\n- first: install b\n"));
}

#[test]
fn a_missing_prerequisite_fails_a_run_that_may_skip_nothing() {
    let steps = [Step::new("first", &[ABSENT], || Ok(())), Step::new("second", &[], || panic!("must not run"))];
    let failure = Runner::new(IfMissing::Fail).run_until_failure(&steps).unwrap_err();
    assert_eq!(failure.0, "cannot run first: install b");
}

#[test]
fn the_table_marks_a_failed_step_and_adds_up() {
    let ms = Duration::from_millis;
    let step = |name: &str, took, cpu, passed| Finished { name: name.to_owned(), took: ms(took), cpu: ms(cpu), passed };
    let finished = vec![step("format", 1_500, 500, true), step("Rust tests", 60_000, 110_000, false)];
    let table = Runner { finished, ..Runner::new(IfMissing::Skip) }.table();
    let rows: Vec<String> = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    let expected =
        ["format 1.5 s wall 0.5 s CPU", "Rust tests 60.0 s wall 110.0 s CPU FAILED", "total 61.5 s wall 110.5 s CPU"];
    assert_eq!(rows, expected);
}

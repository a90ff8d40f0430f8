//! Table-driven tests that check that the model accepts valid histories and detects injected bugs.

use super::{Model, Order, Place, Rules};

/// Applies a sequence of events to a model, written as space-separated words:
///
/// | word | meaning |
/// |---|---|
/// | `sk` | the next message is sent with key `k` and is stored in the entry with its number |
/// | `+A`, `+a` | consumer A joins: upper case on the shared connection, lower case on its own connection |
/// | `-A` | A leaves |
/// | `A3`, `A3@7` | A receives message 3; A receives the copy of message 3 in entry 7 |
/// | `A?` | A's queue is seen empty |
/// | `A3!`, `A3=`, `A3~` | A acknowledges message 3; gets the receipt for that; negatively acknowledges it |
/// | `A3<`, `A3<=` | A acknowledges cumulatively up to message 3; gets the receipt for that |
/// | `A^` | A requests redelivery of everything on a subscription with per-partition order |
/// | `A*`, `A.` | A requests redelivery of everything; the messages that were in flight have arrived |
/// | `*`, `.` | the topic is unloaded; the messages that were in flight have arrived |
/// | `X` | the server is killed and restarted |
///
/// Returns the first violation, or else the result of the final check.
fn played(rules: Rules, events: &str) -> String {
    let (mut model, mut audit) = (Model::new(rules), Model::new(rules));
    let mut doubt = 0;
    for event in events.split_whitespace() {
        let (who, what) = event.split_at(1);
        let letter = who.chars().next().unwrap();
        let consumer = u32::from(letter);
        let connection = |consumer: char| if consumer.is_uppercase() { 0 } else { u32::from(consumer) };
        match (who, what) {
            ("s", key) => {
                let number = model.messages.len();
                model.sent(0, Some(key).filter(|key| !key.is_empty()));
                audit.sent(0, None);
                model.stored(number, at(number));
                audit.joins(0, 0);
                audit.delivered(0, number, at(number)).unwrap();
            }
            ("+", name) => {
                model.joins(u32::from(name.chars().next().unwrap()), connection(name.chars().next().unwrap()))
            }
            ("-", name) => model.leaves(u32::from(name.chars().next().unwrap())),
            ("X", "") => {
                model.doubts(None, "the server is killed");
                model.ended();
            }
            ("*", "") => {
                doubt = model.now();
                model.doubts(None, "the topic moves");
            }
            (".", "") => model.settled(None, doubt),
            (_, "^") => model.rewinds(consumer),
            (_, "?") => model.queue_is_empty(consumer),
            (_, "*") => {
                doubt = model.now();
                model.doubts(Some(consumer), "gives everything back");
            }
            (_, ".") => model.settled(Some(consumer), doubt),
            (_, rest) => {
                let is_mark = |c: char| !c.is_ascii_digit() && c != '@';
                let (message, what) = rest.split_at(rest.find(is_mark).unwrap_or(rest.len()));
                let (number, entry) = message.split_once('@').unwrap_or((message, message));
                let (number, place) = (number.parse::<usize>().unwrap(), at(entry.parse().unwrap()));
                match what {
                    "!" => model.acknowledged(consumer, place),
                    "=" => model.confirmed(consumer, place),
                    "~" => model.refused(consumer, place),
                    "<" => model.acknowledged_through(consumer, place),
                    "<=" => model.confirmed_through(consumer, place),
                    _ => {
                        if let Err(broken) = model.delivered(consumer, number, place) {
                            return broken.what;
                        }
                    }
                }
            }
        }
    }
    match model.check_whole(&audit) {
        Err(broken) => broken.what,
        Ok(()) => match model.unfinished()[..] {
            [] => "fine".to_owned(),
            ref open => format!("open: {open:?}"),
        },
    }
}

fn at(entry: usize) -> Place {
    Place { partition: 0, ledger: 5, entry: entry as i64, index: 0 }
}

/// Checks that the result of `events` contains `expected`.
fn check(rules: Rules, events: &str, expected: &str) {
    let said = played(rules, events);
    assert!(said.contains(expected), "{events}: expected `{expected}`, got `{said}`");
}

const EXCLUSIVE: Rules = Rules { order: Order::Partitions, one_holder: false };
const SHARED: Rules = Rules { order: Order::Nothing, one_holder: true };
const KEY_SHARED: Rules = Rules { order: Order::Keys, one_holder: true };

#[test]
fn whatever_has_a_receipt_comes() {
    check(SHARED, "s s +A A? A0 A0! A1 A1!", "fine");
    check(SHARED, "s s +A A? A0 A0!", "message 1, stored at 5:1:0:0, never came");
    check(SHARED, "s s +A A? A0 A1 A1!", "open: [0]");
    // A message is resent because its receipt was lost, so both copies are delivered.
    check(SHARED, "s +A A? A0 A0! A0@1 A0@1!", "fine");
    check(SHARED, "s s +A A? A0 A1@0", "two messages at 5:0:0:0");
    check(SHARED, "+A A7", "never sent");
}

#[test]
fn what_is_acknowledged_with_a_receipt_does_not_come_again() {
    let again = "message 0 came again after the receipt";
    check(SHARED, "s +A A? A0 A0! A0= A? A0", again);
    check(SHARED, "s +A A? A0 A0! A0= -A +B B0", again);
    check(SHARED, "s +A A? A0 A0! A0= X A? A0", again);
    check(SHARED, "s +a a? a0 a0! a0= X +B B? B0", again);
    check(EXCLUSIVE, "s s +A A? A0 A1 A1< A1<= A? A0", again);
    // Without a receipt, the message may be redelivered.
    check(SHARED, "s +A A? A0 A0! X A? A0 A0!", "fine");
    // The message was already buffered when the receipt arrived, or was in flight on another connection.
    check(SHARED, "s +A A? A0 A0! A0= A0", "fine");
    check(SHARED, "s +A +b A? b? A0 A0! A0= b? b0", "fine");
}

#[test]
fn partitions_are_in_order() {
    check(EXCLUSIVE, "s s +A A? A0 A1 A1<", "fine");
    check(EXCLUSIVE, "s s +A A? A1", "message 1 of partition 0 before message 0");
    // The next active consumer starts at the first unacknowledged message.
    check(EXCLUSIVE, "s s s +A +B A? B? A0 A0! A1 B1 B2 B2<", "fine");
    check(EXCLUSIVE, "s s s +A +B A? B? A0 A0! A1 B2", "message 2 of partition 0 before message 1");
    check(EXCLUSIVE, "s s s +A A? A0 A1 X A? A2", "message 2 of partition 0 before message 0");
    check(EXCLUSIVE, "s s s +A A? A0 A1 * A2 . A? A0 A1 A2 A2<", "fine");
    check(EXCLUSIVE, "s s s +A A? A0 A1 * . A? A2", "message 2 of partition 0 before message 0");
    check(EXCLUSIVE, "s s s +A A? A0 A1 A^ A0 A1 A2 A2<", "fine");
    check(EXCLUSIVE, "s s s +A A? A0 A1 A^ A2", "message 2 of partition 0 before message 0");
    // Duplicates of both messages arrive after the originals were acknowledged.
    check(EXCLUSIVE, "s s +A A? A0 A1 A1< A0@2 A1@3", "open: [0, 1]");
}

#[test]
fn keys_are_in_order_and_at_one_consumer() {
    check(KEY_SHARED, "sx sy sx +A +B A? B? A0 B1 A2 A0! B1! A2!", "fine");
    check(KEY_SHARED, "sx sy sx +A +B A? B? A2", "message 2 of key x before message 0");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 B1", "message 1 of key x, of which another still has 0");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 A0! B1 B1!", "fine");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 -A B0 B1 B0! B1!", "fine");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 -A B1", "message 1 of key x before message 0");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 A* A. B1", "message 1 of key x before message 0");
    // A negatively acknowledged message is redelivered after the messages that the consumer already has.
    check(KEY_SHARED, "sx sx +A A? A0 A1 A0~ A? A0 A0! A1!", "fine");
    check(KEY_SHARED, "sx sx +A +B A? B? A0 A1 A0~ B0", "of which another still has 1");
}

#[test]
fn what_lay_in_a_queue_during_a_move_takes_nothing_from_who_has_it_now() {
    check(KEY_SHARED, "sx sx +A +B A? * . B? B0 A0 B1 B0! B1!", "fine");
    check(KEY_SHARED, "sx sx +A +B A? * . B? A0 B1", "message 1 of key x before message 0");
    check(SHARED, "s +A +B +C A? * . B? C? B0 A0 C0", "which 66 still has");
}

#[test]
fn an_acknowledgement_from_before_a_crash_may_free_a_key_whose_message_is_on_its_way() {
    check(KEY_SHARED, "sx sx +A +B A? A0 A0! X A? B? A1 B0 A1!", "fine");
    check(KEY_SHARED, "sx sx +A +B A? A0 X A? B? B0 A1", "of which another still has 0");
}

#[test]
fn a_refusal_of_what_was_taken_back_may_hit_its_next_copy() {
    check(SHARED, "s +A +B A? B? A0 A0~ B0 A0", "which 66 still has");
    check(SHARED, "s +A +B A? B? A0 A0~ A0~ B0 A0 B0!", "fine");
    check(SHARED, "s +A +B A? A0 * . A0~ A? B? B0 A0 B0!", "fine");
}

#[test]
fn nothing_is_given_to_two() {
    check(SHARED, "s +A +B A? B? A0 B0", "which 65 still has");
    check(SHARED, "s +A +B A? B? A0 A0~ B0 B0!", "fine");
    check(SHARED, "s +A +B A? B? A0 * B0 . B0!", "fine");
}

#[test]
fn the_rest_of_a_refused_batch_is_handed_out_although_somebody_else_has_it() {
    let (a, b) = (1, 2);
    let entry = |index| Place { index, ..at(0) };
    let hand_out = |again: i32| {
        let mut model = Model::new(SHARED);
        for index in 0..3 {
            let number = model.sent(0, None);
            model.stored(number, entry(index));
        }
        for consumer in [a, b] {
            model.joins(consumer, consumer);
            model.queue_is_empty(consumer);
        }
        model.delivered(a, 0, entry(0)).unwrap();
        model.delivered(a, 1, entry(1)).unwrap();
        model.refused(a, entry(1));
        (0..3).for_each(|index| model.delivered(b, index as usize, entry(index)).unwrap());
        model.delivered(a, again as usize, entry(again)).map_err(|broken| broken.what)
    };
    assert_eq!(hand_out(2), Ok(()));
    // The consumer has received these messages before, so the server must have redelivered them.
    for again in [0, 1] {
        assert_eq!(hand_out(again), Err(format!("consumer {a} was given message {again}, which {b} still has")));
    }
}

//! Table-driven tests that check that the model accepts valid histories and detects injected bugs.

use super::{MessagePosition, Model, Order, Rules};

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
                model.begin_takeback(None, "the server is killed");
                model.ended();
            }
            ("*", "") => {
                doubt = model.now();
                model.begin_takeback(None, "the topic moves");
            }
            (".", "") => model.finish_takeback(None, doubt),
            (_, "^") => model.redeliver_all(consumer),
            (_, "?") => model.queue_is_empty(consumer),
            (_, "*") => {
                doubt = model.now();
                model.begin_takeback(Some(consumer), "gives everything back");
            }
            (_, ".") => model.finish_takeback(Some(consumer), doubt),
            (_, rest) => {
                let is_mark = |c: char| !c.is_ascii_digit() && c != '@';
                let (message, what) = rest.split_at(rest.find(is_mark).unwrap_or(rest.len()));
                let (number, entry) = message.split_once('@').unwrap_or((message, message));
                let (number, position) = (number.parse::<usize>().unwrap(), at(entry.parse().unwrap()));
                match what {
                    "!" => model.acknowledged(consumer, position),
                    "=" => model.confirmed(consumer, position),
                    "~" => model.nacked(consumer, position),
                    "<" => model.acknowledged_through(consumer, position),
                    "<=" => model.confirmed_through(consumer, position),
                    _ => {
                        if let Err(broken) = model.delivered(consumer, number, position) {
                            return broken.what;
                        }
                    }
                }
            }
        }
    }
    match model.check_complete(&audit) {
        Err(broken) => broken.what,
        Ok(()) => match model.unfinished()[..] {
            [] => "fine".to_owned(),
            ref open => format!("open: {open:?}"),
        },
    }
}

fn at(entry: usize) -> MessagePosition {
    MessagePosition { partition: 0, ledger: 5, entry: entry as i64, index: 0 }
}

/// Checks that the result of `events` contains `expected`.
fn check(rules: Rules, events: &str, expected: &str) {
    let result = played(rules, events);
    assert!(result.contains(expected), "{events}: expected `{expected}`, got `{result}`");
}

const EXCLUSIVE: Rules = Rules { order: Order::Partitions, one_holder: false };
const SHARED: Rules = Rules { order: Order::Nothing, one_holder: true };
const KEY_SHARED: Rules = Rules { order: Order::Keys, one_holder: true };

#[test]
fn every_stored_message_is_delivered() {
    check(SHARED, "s s +A A? A0 A0! A1 A1!", "fine");
    check(SHARED, "s s +A A? A0 A0!", "message 1, stored at 5:1:0:0, never came");
    check(SHARED, "s s +A A? A0 A1 A1!", "open: [0]");
    // A message is resent because its receipt was lost, so both copies are delivered.
    check(SHARED, "s +A A? A0 A0! A0@1 A0@1!", "fine");
    check(SHARED, "s s +A A? A0 A1@0", "two messages at 5:0:0:0");
    check(SHARED, "+A A7", "never sent");
}

#[test]
fn a_confirmed_acknowledgement_prevents_redelivery() {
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
fn a_message_buffered_during_an_unload_does_not_replace_the_current_holder() {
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
fn a_nack_of_a_taken_back_message_may_affect_its_next_copy() {
    check(SHARED, "s +A +B A? B? A0 A0~ B0 A0", "which 66 still has");
    check(SHARED, "s +A +B A? B? A0 A0~ A0~ B0 A0 B0!", "fine");
    check(SHARED, "s +A +B A? A0 * . A0~ A? B? B0 A0 B0!", "fine");
}

#[test]
fn no_message_is_held_by_two_consumers() {
    check(SHARED, "s +A +B A? B? A0 B0", "which 65 still has");
    check(SHARED, "s +A +B A? B? A0 A0~ B0 B0!", "fine");
    check(SHARED, "s +A +B A? B? A0 * B0 . B0!", "fine");
}

#[test]
fn the_rest_of_a_nacked_batch_is_delivered_although_another_consumer_has_it() {
    let (a, b) = (1, 2);
    let entry = |index| MessagePosition { index, ..at(0) };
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
        model.nacked(a, entry(1));
        (0..3).for_each(|index| model.delivered(b, index as usize, entry(index)).unwrap());
        model.delivered(a, again as usize, entry(again)).map_err(|broken| broken.what)
    };
    assert_eq!(hand_out(2), Ok(()));
    // The consumer has received these messages before, so the server must have redelivered them.
    for again in [0, 1] {
        assert_eq!(hand_out(again), Err(format!("consumer {a} was given message {again}, which {b} still has")));
    }
}

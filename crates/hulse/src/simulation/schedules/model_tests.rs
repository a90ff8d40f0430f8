//! The model accepts valid histories, and names what is wrong with the others.

use super::{MessagePosition, Model, Order, Rules};

/// Applies events, which are separated by commas, and returns the first violation or the result of the final check.
///
/// A message is stored in the entry with its number, and the word after `send` is its key. A, B and C are the consumers
/// 1, 2 and 3, which share a connection unless they join `alone`. An idle consumer has seen its queue empty. To request
/// the redelivery of everything is to `rewind` on a subscription that is in order, and otherwise to `return all`.
fn played(rules: Rules, events: &str) -> String {
    let (mut model, mut audit) = (Model::new(rules), Model::new(rules));
    let mut takeback = 0;
    audit.joins(0, 0);
    for event in events.split(',').map(str::trim) {
        let words: Vec<&str> = event.split(' ').collect();
        let consumer = u32::from(event.as_bytes()[0] - b'@');
        let last_number = || words[words.len() - 1].parse().unwrap();
        match words[..] {
            ["send", ref key @ ..] => {
                let number = model.sent(0, key.first().copied());
                model.stored(number, at(number));
                audit.sent(0, None);
                audit.delivered(0, number, at(number)).unwrap();
            }
            ["crash"] => {
                model.begin_takeback(None, event);
                model.ended();
            }
            ["unload", "begins"] | [_, "returns", "all"] => {
                takeback = model.now();
                model.begin_takeback((words[0] != "unload").then_some(consumer), event);
            }
            ["unload", "ends"] => model.finish_takeback(None, takeback),
            [_, "has", "returned", "all"] => model.finish_takeback(Some(consumer), takeback),
            [_, "joins"] => model.joins(consumer, 0),
            [_, "joins", "alone"] => model.joins(consumer, consumer),
            [_, "leaves"] => model.leaves(consumer),
            [_, "rewinds"] => model.redeliver_all(consumer),
            [_, "is", "idle"] => model.queue_is_empty(consumer),
            [_, "acks", "up", "to", _] => model.acknowledged_through(consumer, at(last_number())),
            [_, "acks", ..] => model.acknowledged(consumer, at(last_number())),
            [_, "has", "receipt", "up", "to", _] => model.confirmed_through(consumer, at(last_number())),
            [_, "has", "receipt", "for", _] => model.confirmed(consumer, at(last_number())),
            [_, "nacks", _] => model.nacked(consumer, at(last_number())),
            [_, "gets", number, ..] => {
                if let Err(violation) = model.delivered(consumer, number.parse().unwrap(), at(last_number())) {
                    return violation.what;
                }
            }
            _ => panic!("unknown event `{event}`"),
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
    check(SHARED, "send, send, A joins, A is idle, A gets 0, A acks 0, A gets 1, A acks 1", "fine");
    check(SHARED, "send, send, A joins, A is idle, A gets 0, A acks 0", "message 1, stored at 5:1:0:0, never came");
    check(SHARED, "send, send, A joins, A is idle, A gets 0, A gets 1, A acks 1", "open: [0]");
    // A message is resent because its receipt was lost, so both copies are delivered.
    check(SHARED, "send, A joins, A is idle, A gets 0, A acks 0, A gets 0 in entry 1, A acks 0 in entry 1", "fine");
    check(SHARED, "send, send, A joins, A is idle, A gets 0, A gets 1 in entry 0", "two messages at 5:0:0:0");
    check(SHARED, "A joins, A gets 7", "never sent");
}

#[test]
fn a_confirmed_acknowledgement_prevents_redelivery() {
    let again = "message 0 came again after the receipt";
    check(SHARED, "send, A joins, A is idle, A gets 0, A acks 0, A has receipt for 0, A is idle, A gets 0", again);
    check(
        SHARED,
        "send, A joins, A is idle, A gets 0, A acks 0, A has receipt for 0, A leaves, B joins, B gets 0",
        again,
    );
    check(
        SHARED,
        "send, A joins, A is idle, A gets 0, A acks 0, A has receipt for 0, crash, A is idle, A gets 0",
        again,
    );
    check(
        SHARED,
        "send, A joins alone, A is idle, A gets 0, A acks 0, A has receipt for 0, crash, B joins, B is idle,
         B gets 0",
        again,
    );
    check(
        EXCLUSIVE,
        "send, send, A joins, A is idle, A gets 0, A gets 1, A acks up to 1, A has receipt up to 1, A is idle,
         A gets 0",
        again,
    );
    // Without a receipt, the message may be redelivered.
    check(SHARED, "send, A joins, A is idle, A gets 0, A acks 0, crash, A is idle, A gets 0, A acks 0", "fine");
    // The message was already buffered when the receipt arrived, or was in flight on another connection.
    check(SHARED, "send, A joins, A is idle, A gets 0, A acks 0, A has receipt for 0, A gets 0", "fine");
    check(
        SHARED,
        "send, A joins, B joins alone, A is idle, B is idle, A gets 0, A acks 0, A has receipt for 0, B is idle,
         B gets 0",
        "fine",
    );
}

#[test]
fn partitions_are_in_order() {
    check(EXCLUSIVE, "send, send, A joins, A is idle, A gets 0, A gets 1, A acks up to 1", "fine");
    check(EXCLUSIVE, "send, send, A joins, A is idle, A gets 1", "message 1 of partition 0 before message 0");
    // The next active consumer starts at the first unacknowledged message.
    check(
        EXCLUSIVE,
        "send, send, send, A joins, B joins, A is idle, B is idle, A gets 0, A acks 0, A gets 1, B gets 1,
         B gets 2, B acks up to 2",
        "fine",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, B joins, A is idle, B is idle, A gets 0, A acks 0, A gets 1, B gets 2",
        "message 2 of partition 0 before message 1",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, A is idle, A gets 0, A gets 1, crash, A is idle, A gets 2",
        "message 2 of partition 0 before message 0",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, A is idle, A gets 0, A gets 1, unload begins, A gets 2, unload ends,
         A is idle, A gets 0, A gets 1, A gets 2, A acks up to 2",
        "fine",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, A is idle, A gets 0, A gets 1, unload begins, unload ends, A is idle,
         A gets 2",
        "message 2 of partition 0 before message 0",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, A is idle, A gets 0, A gets 1, A rewinds, A gets 0, A gets 1, A gets 2,
         A acks up to 2",
        "fine",
    );
    check(
        EXCLUSIVE,
        "send, send, send, A joins, A is idle, A gets 0, A gets 1, A rewinds, A gets 2",
        "message 2 of partition 0 before message 0",
    );
    // Duplicates of both messages arrive after the originals were acknowledged.
    check(
        EXCLUSIVE,
        "send, send, A joins, A is idle, A gets 0, A gets 1, A acks up to 1, A gets 0 in entry 2,
         A gets 1 in entry 3",
        "open: [0, 1]",
    );
}

#[test]
fn keys_are_in_order_and_at_one_consumer() {
    check(
        KEY_SHARED,
        "send x, send y, send x, A joins, B joins, A is idle, B is idle, A gets 0, B gets 1, A gets 2, A acks 0,
         B acks 1, A acks 2",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send y, send x, A joins, B joins, A is idle, B is idle, A gets 2",
        "message 2 of key x before message 0",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, B gets 1",
        "message 1 of key x, of which another still has 0",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, A acks 0, B gets 1, B acks 1",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, A leaves, B gets 0, B gets 1,
         B acks 0, B acks 1",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, A leaves, B gets 1",
        "message 1 of key x before message 0",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, A returns all, A has returned all,
         B gets 1",
        "message 1 of key x before message 0",
    );
    // A negatively acknowledged message is redelivered after the messages that the consumer already has.
    check(
        KEY_SHARED,
        "send x, send x, A joins, A is idle, A gets 0, A gets 1, A nacks 0, A is idle, A gets 0, A acks 0,
         A acks 1",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, B is idle, A gets 0, A gets 1, A nacks 0, B gets 0",
        "of which another still has 1",
    );
}

#[test]
fn a_message_buffered_during_an_unload_does_not_replace_the_current_holder() {
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, unload begins, unload ends, B is idle, B gets 0, A gets 0,
         B gets 1, B acks 0, B acks 1",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, unload begins, unload ends, B is idle, A gets 0, B gets 1",
        "message 1 of key x before message 0",
    );
    check(
        SHARED,
        "send, A joins, B joins, C joins, A is idle, unload begins, unload ends, B is idle, C is idle, B gets 0,
         A gets 0, C gets 0",
        "which 2 still has",
    );
}

#[test]
fn an_acknowledgement_from_before_a_crash_may_free_a_key_whose_message_is_on_its_way() {
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, A gets 0, A acks 0, crash, A is idle, B is idle, A gets 1,
         B gets 0, A acks 1",
        "fine",
    );
    check(
        KEY_SHARED,
        "send x, send x, A joins, B joins, A is idle, A gets 0, crash, A is idle, B is idle, B gets 0, A gets 1",
        "of which another still has 0",
    );
}

#[test]
fn a_nack_of_a_taken_back_message_may_affect_its_next_copy() {
    check(
        SHARED,
        "send, A joins, B joins, A is idle, B is idle, A gets 0, A nacks 0, B gets 0, A gets 0",
        "which 2 still has",
    );
    check(
        SHARED,
        "send, A joins, B joins, A is idle, B is idle, A gets 0, A nacks 0, A nacks 0, B gets 0, A gets 0,
         B acks 0",
        "fine",
    );
    check(
        SHARED,
        "send, A joins, B joins, A is idle, A gets 0, unload begins, unload ends, A nacks 0, A is idle,
         B is idle, B gets 0, A gets 0, B acks 0",
        "fine",
    );
}

#[test]
fn no_message_is_held_by_two_consumers() {
    check(SHARED, "send, A joins, B joins, A is idle, B is idle, A gets 0, B gets 0", "which 1 still has");
    check(SHARED, "send, A joins, B joins, A is idle, B is idle, A gets 0, A nacks 0, B gets 0, B acks 0", "fine");
    check(
        SHARED,
        "send, A joins, B joins, A is idle, B is idle, A gets 0, unload begins, B gets 0, unload ends, B acks 0",
        "fine",
    );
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

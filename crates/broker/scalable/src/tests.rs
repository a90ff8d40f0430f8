//! Layouts against the values of Pulsar 5.0.1, the rules of scaling, and controllers that fail at any step.

use std::collections::{BTreeMap, BTreeSet};

use broker_types::{BrokerError, ScalableConfig};
use pulsar_proto::TopicName;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::auto_scale::AutoScaler;
use crate::{Change, Controller, Effect, Event, HashRange, Layout, Load, Segment, Step, Survey, fuzz, overridden};

/// Shows each active segment as `id:first hash/buckets<parents`.
fn show(layout: &Layout) -> String {
    let one = |it: &Segment| format!("{}:{}/{}<{:?}", it.id, it.hash_range.start, it.buckets(), it.parent_ids);
    Vec::from_iter(layout.active().into_iter().map(one)).join(" ")
}

fn stored(layout: &Layout) -> Layout {
    Layout::decode(layout.to_json().to_string().as_bytes()).unwrap()
}

#[test]
fn the_stored_form_is_stable_and_keeps_unknown_members() {
    let mut golden: Value = serde_json::from_str(fuzz::LAYOUT).unwrap();
    assert_eq!(Layout { pending: Some(Change::Split(0)), ..Layout::new(1, 4, 7) }.to_json(), golden);
    let others = json!([Change::Create, Change::Merge(1, 2), Change::Rebucket { segment: 1, buckets: 2 }]);
    assert_eq!(others, json!(["create", {"merge": [1, 2]}, {"rebucket": {"segment": 1, "buckets": 2}}]));
    (golden["later"], golden["segments"]["0"]["later"]) = (json!(1), json!(2));
    assert_eq!(Layout::decode(golden.to_string().as_bytes()).unwrap().to_json(), golden);
    for (right, wrong) in [("65535", "65534"), ("16384", "0"), (r#""split":0"#, r#""split":1"#)] {
        assert!(Layout::decode(fuzz::LAYOUT.replace(right, wrong).as_bytes()).is_err(), "{wrong}");
    }
}

#[test]
fn changes_give_pulsars_ranges_and_buckets() {
    let changed = |count, change| Layout::new(count, 4, 0).changed(change, 0).unwrap();
    assert_eq!(show(&changed(3, Change::Split(0))), "3:0/1<[0] 4:10923/1<[0] 1:21845/1<[] 2:43690/1<[]");
    assert_eq!(show(&changed(2, Change::Merge(0, 1))), "2:0/4<[0, 1]");
    assert_eq!(
        changed(1, Change::Rebucket { segment: 0, buckets: 3 }).segments[&1].entry_bucket_splits,
        [21845, 43690]
    );
    assert_eq!([0x3c25_69b2, 0x98b1_15a0].map(|hash| Layout::new(2, 4, 0).route(hash).id), [0, 1]);
}

#[test]
fn a_segment_is_stored_below_its_topic() {
    let topic = TopicName::parse("topic://t/n/a b").unwrap();
    let name = Layout::new(2, 4, 0).segments[&1].topic(&topic);
    assert_eq!(name, TopicName::parse("segment://t/n/a b/8000-ffff-1").unwrap());
    assert_eq!(name.managed_ledger_name(), "t/n/segment/a+b/8000-ffff-1");
    assert_eq!(TopicName::from_managed_ledger_name(&name.managed_ledger_name()).unwrap(), name);
    assert_eq!((name.scalable_topic(), name.schema_id()), (Some(topic), "t/n/a+b".to_owned()));
    assert_eq!(name.partitioned_topic(), TopicName::parse("t/n/a b").unwrap());
    assert!(TopicName::from_managed_ledger_name("t/n/segment/persistent/x").unwrap().is_classic());
}

#[test]
fn a_restore_orders_the_segments_that_it_finds() {
    let (mut layout, range) = (Layout::new(2, 4, 0), |start, end| HashRange { start, end });
    assert!(!layout.recover(&[(0, range(0, 32767))].into(), 0));
    assert!(layout.recover(&[(3, range(16384, 32767)), (5, range(16384, 65535))].into(), 0));
    assert_eq!(show(&stored(&layout)), "6:0/1<[0, 3, 5] 7:32768/1<[1, 5]");
    assert_eq!(layout.segments[&5].parent_ids, [0, 1, 3]);
}

#[test]
fn scaling_follows_rates_and_consumers() {
    // Segments 1 and 2 have two buckets each, and have had these rates for `seconds` since their split.
    let check = |policy: Value, rates: [f64; 2], consumers, seconds: u64, expected| {
        let layout = Layout::new(1, 4, 0).changed(Change::Split(0), 1_000_000).unwrap();
        let policy = overridden(&ScalableConfig::default().auto_scale, [None, Some(&policy)]).unwrap();
        let loads = BTreeMap::from_iter((1..).zip(rates.map(|msg_rate_in| Load { msg_rate_in, ..Load::default() })));
        let survey = Survey { policy, max_buckets: 8, loads, consumers, readers: 0, expired: Vec::new() };
        let mut scaler = AutoScaler::default();
        scaler.observe(&layout);
        scaler.decide(&layout, &survey, 1_000_000);
        assert_eq!(scaler.decide(&layout, &survey, 1_000_000 + 1000 * seconds), expected, "{survey:?}");
    };
    check(json!({}), [30_000.0, 20_000.0], 0, 60, Some(Change::Split(1)));
    check(json!({}), [30_000.0, 20_000.0], 0, 59, None);
    check(json!({"maxSegments": 2}), [30_000.0, 0.0], 0, 999, None);
    check(json!({"enabled": false}), [30_000.0, 0.0], 0, 999, None);
    check(json!({}), [0.0, 1000.0], 3, 60, Some(Change::Split(2)));
    check(json!({}), [0.0, 999.0], 4, 999, None);
    check(json!({}), [0.0, 999.0], 5, 60, Some(Change::Rebucket { segment: 1, buckets: 4 }));
    check(json!({}), [0.0, 999.0], 1, 300, Some(Change::Merge(1, 2)));
    check(json!({}), [0.0, 999.0], 1, 299, None);
    check(json!({"minSegments": 2}), [0.0, 0.0], 0, 999, None);
    check(json!({"maxDagDepth": 0}), [0.0, 0.0], 0, 999, None);
}

/// The metadata store and the segments.
#[derive(Default)]
struct World {
    layout: Layout,
    version: u64,
    created: BTreeSet<u64>,
    sealed: BTreeSet<u64>,
}

/// A controller with its driver.
#[derive(Default)]
struct Driver {
    controller: Controller<()>,
    step: Option<Step>,
    version: u64,
}

impl Driver {
    fn feed(&mut self, event: Event<()>) {
        let mut effects = Vec::new();
        self.controller.on_event(0, event, &mut effects);
        for effect in effects {
            if let Effect::Perform(step) = effect {
                assert!(self.step.replace(step).is_none());
            }
        }
    }

    fn advance(&mut self, world: &mut World, loses_answer: bool) {
        let (mut event, failed) = (Event::Done, || Event::Failed(BrokerError::stopping()));
        match self.step.take() {
            None => return self.feed(Event::Wake),
            Some(Step::Read) => (event, self.version) = (Event::Read(world.layout.clone()), world.version),
            Some(Step::Write(_)) if self.version != world.version => event = failed(),
            Some(Step::Write(layout)) => {
                self.version += 1;
                (world.layout, world.version) = (stored(&layout), self.version);
            }
            Some(Step::Open { children, .. }) => world.created.extend(children.iter().map(|child| child.id)),
            Some(Step::Seal(parents)) => world.sealed.extend(parents.iter().map(|parent| parent.id)),
            Some(step @ (Step::Survey(_) | Step::Delete(_))) => panic!("{step:?} is not due"),
        }
        self.feed(if loses_answer { failed() } else { event });
    }
}

#[test]
fn rival_controllers_that_crash_finish_every_change() {
    let mut changes = 0;
    for seed in 0..100 {
        let (mut random, mut drivers) = (SmallRng::seed_from_u64(seed), <[Driver; 2]>::default());
        let mut world = World { layout: Layout::new(2, 4, 0), created: [0, 1].into(), ..World::default() };
        for _ in 0..300 {
            let (driver, active) = (&mut drivers[random.random_range(0..2)], world.layout.active());
            let [one, other] = [(); 2].map(|()| active[random.random_range(0..active.len())].id);
            match random.random_range(0..16) {
                0 => *driver = Driver::default(),
                1 => driver.feed(Event::Request(Change::Split(one), ())),
                2 | 3 => driver.feed(Event::Request(Change::Merge(one, other), ())),
                draw => driver.advance(&mut world, draw == 4),
            }
            for segment in world.layout.segments.values() {
                assert!(world.created.contains(&segment.id), "seed {seed}");
                let is_being_sealed = segment.is_active() && world.layout.pending.is_some();
                assert!(is_being_sealed || segment.is_active() != world.sealed.contains(&segment.id), "seed {seed}");
            }
        }
        let mut successor = Driver::default();
        (0..8).for_each(|_| successor.advance(&mut world, false));
        assert_eq!(world.layout.pending, None, "seed {seed}");
        changes += world.layout.epoch;
    }
    assert!(changes > 300, "{changes}");
}

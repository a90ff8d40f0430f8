//! The decisions for small clusters. `sim` plays large ones over time.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{LoadBalancing, PlacementStrategy, SheddingStrategy, SplitAlgorithm};

use crate::fuzz::PULSAR_REPORT;
use crate::*;

const MINUTE: Duration = Duration::from_secs(60);

/// `50% x=300 y=20*4`: half of the CPU, a bundle with 300 msg/s, and one with 20 msg/s on four topics. A message has
/// 4 KiB, so a bundle's traffic is twice its rate.
fn report(text: &str) -> Arc<LoadReport> {
    let (mut report, mut bundles) = (LoadReport::decode(PULSAR_REPORT.as_bytes()).unwrap(), Vec::new());
    report.cpu = ResourceUsage { usage: 0.0, limit: 100.0 };
    for word in text.split_whitespace() {
        let Some((name, load)) = word.split_once('=') else {
            report.cpu.usage = word.trim_end_matches('%').parse().unwrap();
            continue;
        };
        let (rate, topics) = load.split_once('*').unwrap_or((load, "1"));
        let (rate, topics): (f64, u64) = (rate.parse().unwrap(), topics.parse().unwrap());
        let stats = BundleStats {
            msg_rate_in: rate,
            msg_throughput_in: 4096.0 * rate,
            topics,
            busiest_topic_traffic: 2.0 * rate / topics as f64,
            ..BundleStats::default()
        };
        bundles.push((bundle(name), stats));
    }
    Arc::new(report.with_bundles(bundles))
}

/// Bundles whose names start with the same letter are in one namespace.
fn bundle(name: &str) -> String {
    format!("t/{}/0x{name}", &name[..1])
}

/// The reports of the brokers `a`, `b` and so on, separated by `|`.
fn cluster(text: &str) -> Balancer {
    let mut balancer = Balancer::default();
    text.split('|').zip(["a", "b", "c", "d"]).for_each(|(text, id)| balancer.set_report(id, report(text)));
    balancer
}

/// `x>b`: the bundle moves to broker `b`; `x/`: it is split.
fn outline(plan: &Plan) -> String {
    let word = |decision: &Decision| {
        let name = decision.bundle.split_once("0x").unwrap().1;
        match &decision.action {
            Action::Move { to } => format!("{name}>{to}"),
            Action::Split { .. } => format!("{name}/"),
        }
    };
    plan.decisions.iter().map(word).collect::<Vec<_>>().join(" ")
}

fn round(balancer: &mut Balancer, config: &LoadBalancing, minute: u32) -> String {
    outline(&balancer.plan(&Rules::new(), config, minute * MINUTE))
}

fn place(balancer: &mut Balancer, config: &LoadBalancing, names: &str) -> String {
    let one = |name| {
        let request = PlacementRequest { bundle: &bundle(name), allowed: &["a", "b", "c"], asked: Some("a") };
        balancer.place(request, config, Duration::ZERO).unwrap().broker
    };
    names.split(' ').map(one).collect()
}

fn only(strategy: SheddingStrategy) -> LoadBalancing {
    let mut config = LoadBalancing::default();
    (config.shedding.strategy, config.shedding.traffic_threshold) = (strategy, None);
    config
}

#[test]
fn pulsars_report_is_read() {
    let report = LoadReport::decode(PULSAR_REPORT.as_bytes()).unwrap();
    assert!(report.is_modular() && !report.is_hulse());
    assert_eq!(report.start_timestamp, 1_798_110_080_416);
    assert_eq!(report.last_stats["t/n/0x00000000_0xffffffff"].traffic(), 303.0);
    assert_eq!(format!("{:.3}", report.usage(&LoadBalancing::default().weights)), "0.899");
    assert_eq!(LoadReport::decode(&report.encode()).unwrap(), report);
    let failed = LoadReport::decode(br#"{"cpu":{"usage":"NaN","limit":200},"numTopics":-1}"#).unwrap();
    assert_eq!((failed.cpu.fraction(), failed.num_topics, failed.is_modular()), (0.0, 0, false));
}

#[test]
fn a_report_stays_small_and_keeps_the_busiest_bundles() {
    let stats = |index: u32| BundleStats { msg_rate_in: f64::from(index) / 7.0, topics: 1, ..BundleStats::default() };
    let bundles = |namespace| (0..9000).map(|index| (format!("t/{namespace}/0x{index:019}"), stats(index))).collect();
    let report = report("").with_bundles(bundles("old")).with_bundles(bundles("new"));
    assert!(report.encode().len() < 700 << 10);
    assert_eq!((report.num_bundles, report.num_topics), (9000, 9000));
    assert!(report.bundles.contains(&format!("t/new/0x{:019}", 8999)));
}

#[test]
fn a_report_is_written_when_it_has_changed() {
    for (now, age_seconds, expected) in [
        ("x=500 y=500", 5, false),
        ("x=500 y=500", 900, true),
        ("x=550 y=500", 5, false),
        ("x=550 y=500", 60, true),
        ("x=700 y=300", 5, true),
        ("x=500 y=500 z=0", 5, true),
        ("x=500*9 y=500", 5, true),
        ("11% x=500 y=500", 5, true),
    ] {
        let (written, age) = (report("x=500 y=500"), Duration::from_secs(age_seconds));
        assert_eq!(report(now).is_worth_writing(&written, age, &LoadBalancing::default()), expected, "{now} {age:?}");
    }
}

#[test]
fn bundles_are_placed_evenly_before_any_report_shows_them() {
    for names in
        ["x0 x1 x2 x3 x4 x5 x6 x7 x8 x9 xa xb", "x0 x1 x2 x3 y0 y1 y2 y3 z0 z1 z2 z3", "a b c d e f g h i j k l"]
    {
        let mut balancer = cluster("||");
        let placed = place(&mut balancer, &LoadBalancing::default(), names);
        assert!(placed.starts_with('a'), "the broker that was asked wins a tie");
        assert_eq!(["a", "b", "c"].map(|id| placed.matches(id).count()), [4, 4, 4], "{names}");
        assert_eq!(place(&mut balancer, &LoadBalancing::default(), names), placed, "a second lookup gets the same");
    }
}

#[test]
fn placement_strategies_and_filters() {
    use PlacementStrategy::*;
    for (strategy, is_even, brokers, names, expected) in [
        (LeastLongTermMessageRate, true, "y=900|z=50|w=400", "x0 x1 x2", "bca"),
        (LeastLongTermMessageRate, false, "y=900|z=50|w=200", "x0 x1 x2", "bbc"),
        (LeastLongTermMessageRate, true, "y=900|90% z=50|w=400", "x0 x1 x2", "cac"),
        (LeastLongTermMessageRate, true, "y=900|z=50*50001|w=400", "x0", "c"),
        (LeastLongTermMessageRate, true, "y=900|x0=800|w=400", "x0", "b"),
        (LeastResourceUsageWithWeight, false, "60% y=1|50% z=1|10% w=900", "x0 x1", "cc"),
        (RoundRobin, false, "y=900||", "x0 x1 x2 x3", "abca"),
    ] {
        let mut config = LoadBalancing::default();
        (config.placement.strategy, config.placement.distributes_evenly) = (strategy, is_even);
        assert_eq!(place(&mut cluster(brokers), &config, names), expected, "{strategy:?} {brokers}");
    }
}

#[test]
fn brokers_that_are_gone_unreachable_or_of_another_kind_get_nothing() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("|y=100|z=200"));
    assert_eq!(place(&mut balancer, &config, "x"), "a");
    balancer.avoid("a", MINUTE);
    assert_eq!(place(&mut balancer, &config, "x"), "b");
    let extensible = LoadReport { load_manager_class_name: Some("Extensible".to_owned()), ..(*report("")).clone() };
    balancer.set_report("b", Arc::new(extensible));
    assert_eq!(place(&mut balancer, &config, "x"), "c");
    balancer.remove_broker("c");
    assert_eq!(place(&mut balancer, &config, "x"), "a", "an avoided broker is better than none");
}

#[test]
fn a_booking_ends_when_another_broker_turns_out_to_have_the_bundle() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("||"));
    assert_eq!(place(&mut balancer, &config, "x"), "a");
    balancer.set_report("c", report("x=5"));
    let bundles: Vec<usize> = balancer.loads(&config, MINUTE / 4).iter().map(|load| load.bundles).collect();
    assert_eq!(bundles, [0, 0, 1]);
}

#[test]
fn pulsars_strategies() {
    use SheddingStrategy::*;
    for (strategy, brokers, expected) in [
        (Threshold, "80% x=9000 y=8000 z=1000|20% v=9|20% w=500", "x>b"),
        (Threshold, "80% x=900 y=800|20%|20%", ""),
        (Threshold, "80% x=20000|20%|20%", ""),
        (Threshold, "49% x=29000 y=28000|40%|31%", ""),
        (Overload, "90% x=100 y=90 z=10|80%", "x>b"),
        (Overload, "84% x=100 y=90|0%", ""),
        (Overload, "95% x=100 y=90|90%", ""),
        (Uniform, "x=9000 y=3000 z=1500 w=400|v=1000", "y>b w>b"),
        (Uniform, "x=9000 y=3000|v=9000", ""),
        (Uniform, "x=500 y=500|", ""),
    ] {
        assert_eq!(round(&mut cluster(brokers), &only(strategy), 0), expected, "{strategy:?} {brokers}");
    }
}

#[test]
fn the_lower_boundary_fills_an_idle_broker() {
    let (brokers, mut config) = ("49% x=29000 y=28000|48%|20%", only(SheddingStrategy::Threshold));
    config.shedding.usage_threshold = 0.11;
    assert_eq!(round(&mut cluster(brokers), &config, 0), "");
    config.shedding.has_lower_boundary = true;
    assert_eq!(round(&mut cluster(brokers), &config, 0), "x>c");
}

#[test]
fn the_threshold_shedder_stops_when_the_usage_has_fallen() {
    let (config, mut balancer) = (only(SheddingStrategy::Threshold), cluster("80% x=29000 y=28000 z=27000|20%"));
    assert_eq!(round(&mut balancer, &config, 0), "x>b");
    balancer.set_report("a", report("52% y=28000 z=27000"));
    balancer.set_report("b", report("48% x=29000"));
    assert_eq!(round(&mut balancer, &config, 1), "");
}

#[test]
fn the_avg_shedder_waits_longer_for_a_small_gap() {
    for (usage, rounds) in [(70, 2), (40, 8)] {
        let mut balancer = cluster(&format!("{usage}% x=20000 y=4000 z=900|30%|20%"));
        let plans: Vec<String> = (0..rounds).map(|at| round(&mut balancer, &only(SheddingStrategy::Avg), at)).collect();
        assert_eq!((plans.concat().as_str(), plans.last().unwrap().as_str()), ("y>c z>c", "y>c z>c"));
    }
}

#[test]
fn traffic_is_evened_out_in_the_second_round() {
    for (brokers, expected) in [
        ("x=300 y=300 z=300||", "x>b y>c"),
        ("x=500 y=300 z=200|v=400|w=600", "y>b"),
        ("x=560|y=500|z=440", ""),
        ("x=10 y=10 z=10||", ""),
        ("x=900 y=1||", ""),
        ("x=400 y=400|90%", ""),
        ("x=300 u=100|y=300 v=100|z=300 w=100|", "u>d v>d w>d"),
        ("x=900*8||", "x/"),
        ("x=300*8 y=310*8|z=300*8|w=300*8", "y/"),
    ] {
        let (config, mut balancer) = (LoadBalancing::default(), cluster(brokers));
        assert_eq!(outline(&balancer.preview(&Rules::new(), &config, Duration::ZERO)), expected, "{brokers}");
        let rounds = [0, 1, 2].map(|minute| round(&mut balancer, &config, minute));
        assert_eq!(rounds, ["", expected, ""], "{brokers}");
    }
}

#[test]
fn late_and_low_reports_after_a_move_cause_no_further_move() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("x=400 y=200 z=200|"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "x>b"]);
    // The old owner still lists the bundle, and the new one has not measured it yet.
    balancer.set_report("b", report("x=0"));
    assert_eq!([2, 3].map(|minute| round(&mut balancer, &config, minute)), ["", ""]);
    let rates: Vec<f64> = balancer.loads(&config, 3 * MINUTE).iter().map(|load| load.stats.rate()).collect();
    assert_eq!(rates, [400.0, 400.0]);
}

#[test]
fn clients_that_catch_up_after_a_move_do_not_count_as_load() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("x=400 y=400|"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "x>b"]);
    balancer.set_report("a", report("y=400"));
    for (reported, seconds, counted) in [(700, 70, 400), (2000, 80, 2000), (500, 90, 400), (500, 200, 500)] {
        balancer.set_report("b", report(&format!("x={reported}")));
        assert_eq!(balancer.loads(&config, Duration::from_secs(seconds))[1].stats.rate(), f64::from(counted));
    }
}

#[test]
fn a_part_moves_as_soon_as_it_has_been_measured() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("x=900*8|y=300"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "x/"]);
    balancer.set_report("a", report("x0=200*4 x1=100*4"));
    assert_eq!(round(&mut balancer, &config, 2), "");
    balancer.set_report("a", report("x0=600*4 x1=300*4"));
    assert_eq!(round(&mut balancer, &config, 3), "x1>b");
}

#[test]
fn a_moved_bundle_stays_for_the_grace_period_unless_nothing_else_helps() {
    let check = |then: &str, minutes: &[u32], expected: &[&str]| {
        let (config, mut balancer) = (LoadBalancing::default(), cluster("x=400 y=400|"));
        assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "x>b"]);
        balancer.set_report("a", report("y=400"));
        balancer.set_report("b", report(then));
        assert_eq!(minutes.iter().map(|minute| round(&mut balancer, &config, *minute)).collect::<Vec<_>>(), expected);
    };
    check("x=400 z=2000", &[2, 3, 5, 6], &["", "", "", "x>a"]);
    check("x=400 w=350 z=450", &[29, 30], &["", "w>a"]);
    check("x=400 w=350 z=450", &[30, 31], &["", "x>a"]);
}

#[test]
fn an_excluded_namespace_is_not_shed() {
    let (mut config, mut balancer) = (LoadBalancing::default(), cluster("x=400 y=400|"));
    config.shedding.excluded_namespaces = vec!["t/x".to_owned()];
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "y>b"]);
}

#[test]
fn after_a_failed_move_another_destination_is_tried() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("x=300 y=300 z=300||"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["", "x>b y>c"]);
    balancer.move_failed(&bundle("x"), "b", MINUTE);
    assert_eq!([2, 3].map(|minute| round(&mut balancer, &config, minute)), ["", "x>b"]);
}

#[test]
fn moves_follow_the_rules_of_their_namespaces() {
    let check = |brokers: &str, rules: &[(&str, NamespaceRules)], expected: &str| {
        let rules = rules.iter().map(|(name, rules)| (format!("t/{name}"), rules.clone())).collect();
        assert_eq!(outline(&cluster(brokers).preview(&rules, &LoadBalancing::default(), MINUTE)), expected);
    };
    let on =
        |ids: &str| NamespaceRules { brokers: Some(ids.split(' ').map(str::to_owned).collect()), ..Default::default() };
    check("x0=300 x1=300||", &[("x", on("a c"))], "x0>c");
    check("x0=300 x1=300||y=9000", &[("x", on("a b")), ("y", on("c"))], "x0>b");
    let grouped = NamespaceRules { group: Some("g".to_owned()), ..NamespaceRules::default() };
    check("x=300 y=300 z=300||", &[("x", grouped.clone()), ("y", grouped.clone()), ("z", grouped)], "x>b");
    check("x=900*8||", &[("x", NamespaceRules { bundles: 128, ..NamespaceRules::default() })], "");
}

#[test]
fn bundles_beyond_a_limit_are_split() {
    use SplitAlgorithm::*;
    for (configured, brokers, samples, expected) in [
        (RangeEqually, "x=0*1001|", 0, Some((RangeEqually, "too_many_topics"))),
        (RangeEqually, "x=0*1000|", 0, None),
        (RangeEqually, "x=0*1001", 0, None),
        (FlowOrQpsEqually, "x=0*1001|", 0, Some((RangeEqually, "too_many_topics"))),
        (TopicCountEqually, "x=31000*2|", 10, Some((TopicCountEqually, "message_rate"))),
        (TopicCountEqually, "x=31000*2|", 3, None),
        (TopicCountEqually, "x=31000|", 10, None),
        (SpecifiedPositions, "x=26000*2|", 10, Some((RangeEqually, "throughput"))),
        (FlowOrQpsEqually, "x=34000*2|", 10, Some((FlowOrQpsEqually, "message_rate"))),
    ] {
        let (mut config, mut balancer) = (only(SheddingStrategy::Overload), cluster(brokers));
        config.splitting.algorithm = configured;
        (0..samples).for_each(|_| balancer.sample(Duration::ZERO));
        let plan = balancer.plan(&Rules::new(), &config, MINUTE);
        let found = plan.decisions.first().map(|decision| (decision.action.clone(), decision.reason.label));
        let expected = expected.map(|(algorithm, label)| (Action::Split { algorithm, unload: true }, label));
        assert_eq!(found, expected, "{brokers}");
        assert_eq!(round(&mut balancer, &config, 2), "", "a split is not repeated at once");
    }
}

#[test]
fn boundaries_keep_each_part_within_the_limits() {
    for (topics, expected) in [
        (&[(100, 20_000), (200, 12_000)][..], &[][..]),
        (&[(100, 90_000), (200, 0)], &[]),
        (&[(300, 20_000), (100, 20_000), (200, 9_000), (400, 20_000)], &[251, 351]),
        (&[(7, 40_000), (8, 40_000), (8, 40_000)], &[8]),
    ] {
        let stats = |rate: u32| BundleStats { msg_rate_in: f64::from(rate), ..BundleStats::default() };
        let topics = topics.iter().map(|(hash, rate)| (*hash, stats(*rate))).collect();
        assert_eq!(boundaries_by_traffic(topics, &LoadBalancing::default().splitting), expected);
    }
}

//! The decisions for small clusters. `sim` plays large ones over time.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{LoadBalancing, PlacementStrategy, SheddingStrategy, SplitAlgorithm};

use crate::fuzz::PULSAR_REPORT;
use crate::*;

const MINUTE: Duration = Duration::from_secs(60);

/// Parses a broker's load, such as `idle` or `50% CPU, x 300/s, y 20/s on 4 topics`, where `x` and `y` are bundles. A
/// message has 4 KiB, so a bundle's traffic is twice its rate.
fn report(text: &str) -> Arc<LoadReport> {
    let (mut report, mut bundles) = (LoadReport::decode(PULSAR_REPORT.as_bytes()).unwrap(), Vec::new());
    report.cpu = ResourceUsage { usage: 0.0, limit: 100.0 };
    for part in text.split(", ") {
        let (name, rate, topics) = match part.split(' ').collect::<Vec<_>>()[..] {
            ["idle"] => continue,
            [usage, "CPU"] => {
                report.cpu.usage = usage.trim_end_matches('%').parse().unwrap();
                continue;
            }
            [name, rate] => (name, rate, "1"),
            [name, rate, "on", topics, "topics"] => (name, rate, topics),
            _ => panic!("cannot parse `{part}`"),
        };
        let (rate, topics): (f64, u64) = (rate.trim_end_matches("/s").parse().unwrap(), topics.parse().unwrap());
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

/// Parses the loads of several brokers, such as `a: x 300/s; b: idle`.
fn cluster(text: &str) -> Balancer {
    let mut balancer = Balancer::default();
    for broker in text.split("; ") {
        let (id, load) = broker.split_once(": ").unwrap();
        balancer.set_report(id, report(load));
    }
    balancer
}

fn outline(plan: &Plan) -> String {
    let word = |decision: &Decision| {
        let name = decision.bundle.split_once("0x").unwrap().1;
        match &decision.action {
            Action::Move { to } => format!("move {name} to {to}"),
            Action::Split { .. } => format!("split {name}"),
        }
    };
    let words: Vec<String> = plan.decisions.iter().map(word).collect();
    if words.is_empty() { "nothing".to_owned() } else { words.join(", ") }
}

fn round(balancer: &mut Balancer, config: &LoadBalancing, minute: u32) -> String {
    outline(&balancer.plan(&Rules::new(), config, minute * MINUTE))
}

/// Places the bundles with these `names`, and returns the broker of each.
fn place(balancer: &mut Balancer, config: &LoadBalancing, names: &str) -> String {
    let one = |name| {
        let request = PlacementRequest { bundle: &bundle(name), allowed: &["a", "b", "c"], asked: Some("a") };
        balancer.place(request, config, Duration::ZERO).unwrap().broker
    };
    names.split(' ').map(one).collect::<Vec<_>>().join(" ")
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
    let report = report("idle").with_bundles(bundles("old")).with_bundles(bundles("new"));
    assert!(report.encode().len() < 700 << 10);
    assert_eq!((report.num_bundles, report.num_topics), (9000, 9000));
    assert!(report.bundles.contains(&format!("t/new/0x{:019}", 8999)));
}

#[test]
fn a_report_is_written_when_it_has_changed() {
    for (now, age_seconds, expected) in [
        ("x 500/s, y 500/s", 5, false),
        ("x 500/s, y 500/s", 900, true),
        ("x 550/s, y 500/s", 5, false),
        ("x 550/s, y 500/s", 60, true),
        ("x 700/s, y 300/s", 5, true),
        ("x 500/s, y 500/s, z 0/s", 5, true),
        ("x 500/s on 9 topics, y 500/s", 5, true),
        ("11% CPU, x 500/s, y 500/s", 5, true),
    ] {
        let (written, age) = (report("x 500/s, y 500/s"), Duration::from_secs(age_seconds));
        assert_eq!(report(now).is_worth_writing(&written, age, &LoadBalancing::default()), expected, "{now} {age:?}");
    }
}

#[test]
fn bundles_are_placed_evenly_before_any_report_shows_them() {
    for names in
        ["x0 x1 x2 x3 x4 x5 x6 x7 x8 x9 xa xb", "x0 x1 x2 x3 y0 y1 y2 y3 z0 z1 z2 z3", "a b c d e f g h i j k l"]
    {
        let mut balancer = cluster("a: idle; b: idle; c: idle");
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
        (LeastLongTermMessageRate, true, "a: y 900/s; b: z 50/s; c: w 400/s", "x0 x1 x2", "b c a"),
        (LeastLongTermMessageRate, false, "a: y 900/s; b: z 50/s; c: w 200/s", "x0 x1 x2", "b b c"),
        (LeastLongTermMessageRate, true, "a: y 900/s; b: 90% CPU, z 50/s; c: w 400/s", "x0 x1 x2", "c a c"),
        (LeastLongTermMessageRate, true, "a: y 900/s; b: z 50/s on 50001 topics; c: w 400/s", "x0", "c"),
        (LeastLongTermMessageRate, true, "a: y 900/s; b: x0 800/s; c: w 400/s", "x0", "b"),
        (
            LeastResourceUsageWithWeight,
            false,
            "a: 60% CPU, y 1/s; b: 50% CPU, z 1/s; c: 10% CPU, w 900/s",
            "x0 x1",
            "c c",
        ),
        (RoundRobin, false, "a: y 900/s; b: idle; c: idle", "x0 x1 x2 x3", "a b c a"),
    ] {
        let mut config = LoadBalancing::default();
        (config.placement.strategy, config.placement.distributes_evenly) = (strategy, is_even);
        assert_eq!(place(&mut cluster(brokers), &config, names), expected, "{strategy:?} {brokers}");
    }
}

#[test]
fn brokers_that_are_gone_unreachable_or_of_another_kind_get_nothing() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: idle; b: y 100/s; c: z 200/s"));
    assert_eq!(place(&mut balancer, &config, "x"), "a");
    balancer.avoid("a", MINUTE);
    assert_eq!(place(&mut balancer, &config, "x"), "b");
    let extensible = LoadReport { load_manager_class_name: Some("Extensible".to_owned()), ..(*report("idle")).clone() };
    balancer.set_report("b", Arc::new(extensible));
    assert_eq!(place(&mut balancer, &config, "x"), "c");
    balancer.remove_broker("c");
    assert_eq!(place(&mut balancer, &config, "x"), "a", "an avoided broker is better than none");
}

#[test]
fn a_booking_ends_when_another_broker_turns_out_to_have_the_bundle() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: idle; b: idle; c: idle"));
    assert_eq!(place(&mut balancer, &config, "x"), "a");
    balancer.set_report("c", report("x 5/s"));
    let bundles: Vec<usize> = balancer.loads(&config, MINUTE / 4).iter().map(|load| load.bundles).collect();
    assert_eq!(bundles, [0, 0, 1]);
}

#[test]
fn pulsars_strategies() {
    use SheddingStrategy::*;
    for (strategy, brokers, expected) in [
        (Threshold, "a: 80% CPU, x 9000/s, y 8000/s, z 1000/s; b: 20% CPU, v 9/s; c: 20% CPU, w 500/s", "move x to b"),
        (Threshold, "a: 80% CPU, x 900/s, y 800/s; b: 20% CPU; c: 20% CPU", "nothing"),
        (Threshold, "a: 80% CPU, x 20000/s; b: 20% CPU; c: 20% CPU", "nothing"),
        (Threshold, "a: 49% CPU, x 29000/s, y 28000/s; b: 40% CPU; c: 31% CPU", "nothing"),
        (Overload, "a: 90% CPU, x 100/s, y 90/s, z 10/s; b: 80% CPU", "move x to b"),
        (Overload, "a: 84% CPU, x 100/s, y 90/s; b: 0% CPU", "nothing"),
        (Overload, "a: 95% CPU, x 100/s, y 90/s; b: 90% CPU", "nothing"),
        (Uniform, "a: x 9000/s, y 3000/s, z 1500/s, w 400/s; b: v 1000/s", "move y to b, move w to b"),
        (Uniform, "a: x 9000/s, y 3000/s; b: v 9000/s", "nothing"),
        (Uniform, "a: x 500/s, y 500/s; b: idle", "nothing"),
    ] {
        assert_eq!(round(&mut cluster(brokers), &only(strategy), 0), expected, "{strategy:?} {brokers}");
    }
}

#[test]
fn the_lower_boundary_fills_an_idle_broker() {
    let (brokers, mut config) =
        ("a: 49% CPU, x 29000/s, y 28000/s; b: 48% CPU; c: 20% CPU", only(SheddingStrategy::Threshold));
    config.shedding.usage_threshold = 0.11;
    assert_eq!(round(&mut cluster(brokers), &config, 0), "nothing");
    config.shedding.has_lower_boundary = true;
    assert_eq!(round(&mut cluster(brokers), &config, 0), "move x to c");
}

#[test]
fn the_threshold_shedder_stops_when_the_usage_has_fallen() {
    let (config, mut balancer) =
        (only(SheddingStrategy::Threshold), cluster("a: 80% CPU, x 29000/s, y 28000/s, z 27000/s; b: 20% CPU"));
    assert_eq!(round(&mut balancer, &config, 0), "move x to b");
    balancer.set_report("a", report("52% CPU, y 28000/s, z 27000/s"));
    balancer.set_report("b", report("48% CPU, x 29000/s"));
    assert_eq!(round(&mut balancer, &config, 1), "nothing");
}

#[test]
fn the_avg_shedder_waits_longer_for_a_small_gap() {
    for (usage, rounds) in [(70, 2), (40, 8)] {
        let mut balancer = cluster(&format!("a: {usage}% CPU, x 20000/s, y 4000/s, z 900/s; b: 30% CPU; c: 20% CPU"));
        let plans: Vec<String> = (0..rounds).map(|at| round(&mut balancer, &only(SheddingStrategy::Avg), at)).collect();
        let (last, earlier) = plans.split_last().unwrap();
        assert!(earlier.iter().all(|plan| plan == "nothing"), "{plans:?}");
        assert_eq!(last, "move y to c, move z to c");
    }
}

#[test]
fn traffic_is_evened_out_in_the_second_round() {
    for (brokers, expected) in [
        ("a: x 300/s, y 300/s, z 300/s; b: idle; c: idle", "move x to b, move y to c"),
        ("a: x 500/s, y 300/s, z 200/s; b: v 400/s; c: w 600/s", "move y to b"),
        ("a: x 560/s; b: y 500/s; c: z 440/s", "nothing"),
        ("a: x 10/s, y 10/s, z 10/s; b: idle; c: idle", "nothing"),
        ("a: x 900/s, y 1/s; b: idle; c: idle", "nothing"),
        ("a: x 400/s, y 400/s; b: 90% CPU", "nothing"),
        (
            "a: x 300/s, u 100/s; b: y 300/s, v 100/s; c: z 300/s, w 100/s; d: idle",
            "move u to d, move v to d, move w to d",
        ),
        ("a: x 900/s on 8 topics; b: idle; c: idle", "split x"),
        ("a: x 300/s on 8 topics, y 310/s on 8 topics; b: z 300/s on 8 topics; c: w 300/s on 8 topics", "split y"),
    ] {
        let (config, mut balancer) = (LoadBalancing::default(), cluster(brokers));
        assert_eq!(outline(&balancer.preview(&Rules::new(), &config, Duration::ZERO)), expected, "{brokers}");
        let rounds = [0, 1, 2].map(|minute| round(&mut balancer, &config, minute));
        assert_eq!(rounds, ["nothing", expected, "nothing"], "{brokers}");
    }
}

#[test]
fn a_move_must_gain_more_than_it_costs() {
    for (brokers, expected) in [
        ("a: x 900/s, y 100/s; b: z 600/s", "move y to b"),
        // The same traffic is not worth closing most of the broker's topics.
        ("a: x 900/s, y 100/s on 900 topics; b: z 600/s", "nothing"),
        // ThresholdShedder takes the largest bundle first, which here would only swap the roles of the brokers.
        ("a: 80% CPU, x 20000/s, y 8000/s; b: 20% CPU, z 7000/s", "move y to b"),
    ] {
        let plan = cluster(brokers).preview(&Rules::new(), &LoadBalancing::default(), MINUTE);
        assert_eq!(outline(&plan), expected, "{brokers}");
    }
}

#[test]
fn a_threshold_shedder_that_was_asked_for_needs_no_gain() {
    let mut config = LoadBalancing::default();
    config.shedding.strategy = SheddingStrategy::Threshold;
    let mut balancer = cluster("a: 80% CPU, x 20000/s, y 8000/s; b: 20% CPU, z 7000/s");
    assert_eq!(round(&mut balancer, &config, 1), "move x to b");
}

#[test]
fn only_a_round_that_moves_a_bundle_treats_the_borderline_brokers() {
    let borderline = "c: p 900/s, q 100/s, r 100/s; d: s 900/s";
    for (others, expected) in [
        ("a: x 1000/s; b: z 1000/s", "nothing"),
        ("a: x 1250/s; b: z 950/s", "nothing"),
        ("a: x 1000/s, y 300/s; b: z 700/s", "move y to b, move q to d"),
    ] {
        let plan =
            cluster(&format!("{others}; {borderline}")).preview(&Rules::new(), &LoadBalancing::default(), MINUTE);
        assert_eq!(outline(&plan), expected, "{others}");
    }
}

#[test]
fn a_round_that_moves_a_bundle_also_mixes_the_namespaces() {
    let all = |name: &str| (0..10).map(|index| format!("{name}{index} 100/s")).collect::<Vec<_>>().join(", ");
    let moves = |more: &str, is_even| {
        let mut config = LoadBalancing::default();
        config.placement.distributes_evenly = is_even;
        let balancer = cluster(&format!("a: {}; b: {}; {more}", all("x"), all("y")));
        let plan = outline(&balancer.preview(&Rules::new(), &config, MINUTE));
        ["move x", "move y"].map(|words| plan.matches(words).count())
    };
    let uneven = "c: p 1000/s, q 200/s; d: r 800/s";
    assert!(moves(uneven, true).iter().all(|moves| (1..=5).contains(moves)), "{:?}", moves(uneven, true));
    assert_eq!(moves(uneven, false), [0, 0]);
    assert_eq!(moves("c: p 1000/s; d: r 1000/s", true), [0, 0]);
}

/// Returns two brokers of this version with these loads.
fn twins(version: &str, loads: [&str; 2]) -> Balancer {
    let mut balancer = Balancer::default();
    for (id, load) in ["a", "b"].into_iter().zip(loads) {
        let broker_version_string = Some(version.to_owned());
        balancer.set_report(id, Arc::new(LoadReport { broker_version_string, ..LoadReport::clone(&report(load)) }));
    }
    balancer
}

#[test]
fn a_bundle_with_much_of_a_brokers_traffic_is_split_where_that_closes_nothing() {
    let busy = ["x 4000/s on 8 topics, y 300/s on 8 topics", "z 4300/s"];
    for (version, loads, samples, expected) in [
        ("hulse 0.8.0", busy, 10, "split x"),
        ("hulse 0.8.0", busy, 3, "nothing"),
        ("hulse 0.8.0", ["x 400/s on 8 topics", "z 400/s"], 10, "nothing"),
        ("hulse 0.7.0", busy, 10, "nothing"),
        ("4.0.1", busy, 10, "nothing"),
    ] {
        let mut balancer = twins(version, loads);
        (0..samples).for_each(|_| balancer.sample(Duration::ZERO));
        assert_eq!(round(&mut balancer, &LoadBalancing::default(), 1), expected, "{version} {loads:?} {samples}");
    }
}

#[test]
fn new_partitions_are_spread_unless_a_key_or_an_older_broker_forbids_it() {
    let check = |version, change: fn(&mut LoadBalancing), expected| {
        let mut config = LoadBalancing::default();
        change(&mut config);
        assert_eq!(twins(version, ["idle"; 2]).cuts_left(16, &config), expected);
    };
    check("hulse 0.10.1", |_| {}, 80);
    check("hulse 0.7.0", |_| {}, 0);
    check("hulse 1.0.0", |config| config.splitting.max_bundles = Some(24), 2);
    check("hulse 1.0.0", |config| config.splitting.max_bundles = Some(4000), 400);
    check("hulse 1.0.0", |config| config.splitting.is_enabled = false, 0);
    check("hulse 1.0.0", |config| config.placement.distributes_evenly = false, 0);
    check("hulse 1.0.0", |config| config.placement.strategy = PlacementStrategy::RoundRobin, 0);
}

#[test]
fn late_and_low_reports_after_a_move_cause_no_further_move() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: x 400/s, y 200/s, z 200/s; b: idle"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move x to b"]);
    // The old owner still lists the bundle, and the new one has not measured it yet.
    balancer.set_report("b", report("x 0/s"));
    assert_eq!([2, 3].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "nothing"]);
    let rates: Vec<f64> = balancer.loads(&config, 3 * MINUTE).iter().map(|load| load.stats.rate()).collect();
    assert_eq!(rates, [400.0, 400.0]);
}

#[test]
fn clients_that_catch_up_after_a_move_do_not_count_as_load() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: x 400/s, y 400/s; b: idle"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move x to b"]);
    balancer.set_report("a", report("y 400/s"));
    for (reported, seconds, counted) in [(700, 70, 400), (2000, 80, 2000), (500, 90, 400), (500, 200, 500)] {
        balancer.set_report("b", report(&format!("x {reported}/s")));
        assert_eq!(balancer.loads(&config, Duration::from_secs(seconds))[1].stats.rate(), f64::from(counted));
    }
}

#[test]
fn a_part_moves_as_soon_as_it_has_been_measured() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: x 900/s on 8 topics; b: y 300/s"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "split x"]);
    balancer.set_report("a", report("x0 200/s on 4 topics, x1 100/s on 4 topics"));
    assert_eq!(round(&mut balancer, &config, 2), "nothing");
    balancer.set_report("a", report("x0 600/s on 4 topics, x1 300/s on 4 topics"));
    assert_eq!(round(&mut balancer, &config, 3), "move x1 to b");
}

#[test]
fn a_moved_bundle_stays_for_the_grace_period_unless_nothing_else_helps() {
    let check = |then: &str, minutes: &[u32], expected: &[&str]| {
        let (config, mut balancer) = (LoadBalancing::default(), cluster("a: x 400/s, y 400/s; b: idle"));
        assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move x to b"]);
        balancer.set_report("a", report("y 400/s"));
        balancer.set_report("b", report(then));
        assert_eq!(minutes.iter().map(|minute| round(&mut balancer, &config, *minute)).collect::<Vec<_>>(), expected);
    };
    check("x 400/s, z 2000/s", &[2, 3, 5, 6], &["nothing", "nothing", "nothing", "move x to a"]);
    check("x 400/s, w 350/s, z 450/s", &[29, 30], &["nothing", "move w to a"]);
    check("x 400/s, w 350/s, z 450/s", &[30, 31], &["nothing", "move x to a"]);
}

#[test]
fn an_excluded_namespace_is_not_shed() {
    let (mut config, mut balancer) = (LoadBalancing::default(), cluster("a: x 400/s, y 400/s; b: idle"));
    config.shedding.excluded_namespaces = vec!["t/x".to_owned()];
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move y to b"]);
}

#[test]
fn after_a_failed_move_another_destination_is_tried() {
    let (config, mut balancer) = (LoadBalancing::default(), cluster("a: x 300/s, y 300/s, z 300/s; b: idle; c: idle"));
    assert_eq!([0, 1].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move x to b, move y to c"]);
    balancer.move_failed(&bundle("x"), "b", MINUTE);
    assert_eq!([2, 3].map(|minute| round(&mut balancer, &config, minute)), ["nothing", "move x to b"]);
}

#[test]
fn moves_follow_the_rules_of_their_namespaces() {
    let check = |brokers: &str, rules: &[(&str, NamespaceRules)], expected: &str| {
        let rules = rules.iter().map(|(name, rules)| (format!("t/{name}"), rules.clone())).collect();
        assert_eq!(outline(&cluster(brokers).preview(&rules, &LoadBalancing::default(), MINUTE)), expected);
    };
    let on =
        |ids: &str| NamespaceRules { brokers: Some(ids.split(' ').map(str::to_owned).collect()), ..Default::default() };
    check("a: x0 300/s, x1 300/s; b: idle; c: idle", &[("x", on("a c"))], "move x0 to c");
    check("a: x0 300/s, x1 300/s; b: idle; c: y 9000/s", &[("x", on("a b")), ("y", on("c"))], "move x0 to b");
    let grouped = NamespaceRules { group: Some("g".to_owned()), ..NamespaceRules::default() };
    check(
        "a: x 300/s, y 300/s, z 300/s; b: idle; c: idle",
        &[("x", grouped.clone()), ("y", grouped.clone()), ("z", grouped)],
        "move x to b",
    );
    check(
        "a: x 900/s on 8 topics; b: idle; c: idle",
        &[("x", NamespaceRules { bundles: 192, ..NamespaceRules::default() })],
        "nothing",
    );
}

#[test]
fn bundles_beyond_a_limit_are_split() {
    use SplitAlgorithm::*;
    for (configured, brokers, samples, expected) in [
        (RangeEqually, "a: x 0/s on 1001 topics; b: idle", 0, Some((RangeEqually, "too_many_topics"))),
        (RangeEqually, "a: x 0/s on 1000 topics; b: idle", 0, None),
        (RangeEqually, "a: x 0/s on 1001 topics", 0, None),
        (FlowOrQpsEqually, "a: x 0/s on 1001 topics; b: idle", 0, Some((RangeEqually, "too_many_topics"))),
        (TopicCountEqually, "a: x 31000/s on 2 topics; b: idle", 10, Some((TopicCountEqually, "message_rate"))),
        (TopicCountEqually, "a: x 31000/s on 2 topics; b: idle", 3, None),
        (TopicCountEqually, "a: x 31000/s; b: idle", 10, None),
        (SpecifiedPositions, "a: x 26000/s on 2 topics; b: idle", 10, Some((RangeEqually, "throughput"))),
        (FlowOrQpsEqually, "a: x 34000/s on 2 topics; b: idle", 10, Some((FlowOrQpsEqually, "message_rate"))),
    ] {
        let (mut config, mut balancer) = (only(SheddingStrategy::Overload), cluster(brokers));
        config.splitting.algorithm = configured;
        (0..samples).for_each(|_| balancer.sample(Duration::ZERO));
        let plan = balancer.plan(&Rules::new(), &config, MINUTE);
        let found = plan.decisions.first().map(|decision| (decision.action.clone(), decision.reason.label));
        let expected = expected.map(|(algorithm, label)| (Action::Split { algorithm, unload: false }, label));
        assert_eq!(found, expected, "{brokers}");
        assert_eq!(round(&mut balancer, &config, 2), "nothing", "a split is not repeated at once");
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

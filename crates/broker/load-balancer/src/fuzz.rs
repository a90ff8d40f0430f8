//! Fuzz targets of this crate, which `cargo xtask fuzz` runs. The server never calls them.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{LoadBalancing, SheddingStrategy};

use crate::{Action, Balancer, LoadReport, MODULAR_LOAD_MANAGER, PlacementRequest, Rules};

/// A load report as Pulsar 4.0.1 writes it, with one bundle.
pub const PULSAR_REPORT: &str = concat!(
    r#"{"webServiceUrl":"http://b1:8080","pulsarServiceUrl":"pulsar://b1:6650","persistentTopicsEnabled":true,"#,
    r#""nonPersistentTopicsEnabled":true,"cpu":{"usage":179.77,"limit":200.0},"memory":{"usage":64.07,"limit":676.69},"#,
    r#""directMemory":{"usage":0.0,"limit":400.0},"bandwidthIn":{"usage":0.0,"limit":-1000.0},"#,
    r#""bandwidthOut":{"usage":0.0,"limit":-1000.0},"msgThroughputIn":4096.0,"msgThroughputOut":8192.0,"#,
    r#""msgRateIn":100.0,"msgRateOut":200.0,"lastUpdate":1798110085660,"lastStats":{"t/n/0x00000000_0xffffffff":"#,
    r#"{"msgRateIn":100.0,"msgThroughputIn":4096.0,"msgRateOut":200.0,"msgThroughputOut":8192.0,"consumerCount":2,"#,
    r#""producerCount":1,"topics":3,"cacheSize":0}},"numTopics":3,"numBundles":1,"numConsumers":2,"numProducers":1,"#,
    r#""bundles":["t/n/0x00000000_0xffffffff"],"lastBundleGains":[],"lastBundleLosses":[],"#,
    r#""brokerVersionString":"4.0.1","protocols":{},"advertisedListeners":{},"#,
    r#""loadManagerClassName":"org.apache.pulsar.broker.loadbalance.impl.ModularLoadManagerImpl","#,
    r#""startTimestamp":1798110080416,"maxResourceUsage":0.8988,"loadReportType":"LocalBrokerData"}"#,
);

/// Parses a broker's load report and balances it against an idle broker. No bundle is moved to its owner.
pub fn load_report(input: &[u8]) {
    let Ok(report) = LoadReport::decode(input) else { return };
    LoadReport::decode(&report.encode()).expect("an encoded report decodes");
    let idle = LoadReport {
        persistent_topics_enabled: true,
        non_persistent_topics_enabled: true,
        load_manager_class_name: Some(MODULAR_LOAD_MANAGER.to_owned()),
        ..LoadReport::default()
    };
    let (mut balancer, mut config) = (Balancer::default(), LoadBalancing::default());
    balancer.set_report("a", Arc::new(report));
    balancer.set_report("b", Arc::new(idle));
    for strategy in [
        SheddingStrategy::ThresholdWithGain,
        SheddingStrategy::Threshold,
        SheddingStrategy::Overload,
        SheddingStrategy::Uniform,
        SheddingStrategy::Avg,
    ] {
        config.shedding.strategy = strategy;
        for decision in balancer.preview(&Rules::new(), &config, Duration::ZERO).decisions {
            assert_ne!(decision.action, Action::Move { to: decision.owner });
        }
    }
    let request = PlacementRequest { bundle: "t/n/0x00000000_0xffffffff", allowed: &["a", "b"], asked: None };
    assert!(balancer.place(request, &config, Duration::ZERO).is_some());
}

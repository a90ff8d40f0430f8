//! How fast the replicas of a lost node are copied.

use super::write_interleaved;
use crate::simulation::script::*;

const TOPICS: usize = 8;
const MESSAGES: usize = 1500;

#[test]
#[ignore = "long"]
fn a_lost_node_is_refilled_at_half_the_bandwidth_with_few_reads() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        runtime::simulation::speed_up_network();
        let [first, second, lost, new] = nodes("lostBookieRecoveryDelay=0").await;
        new.stop().await;
        wait(10 * SECOND).await;
        let names = Vec::from_iter((0..TOPICS).map(|number| format!("t{number}")));
        write_interleaved(&first, &names, MESSAGES).await;
        // This closes the ledgers.
        first.put("namespaces/public/default/unload", ()).await;
        new.start().await;
        wait(MINUTE).await;

        [&first, &second, &new].into_iter().for_each(|node| node.set_disk_speed(Speed::CLOUD_VOLUME));
        let reads = || first.disk().counts().reads + second.disk().counts().reads;
        let (reads_before, written_before) = (reads(), new.disk().counts().written_bytes);
        let total_bytes = (TOPICS * MESSAGES * 1000) as u64;
        let when_written = async |bytes: u64| {
            let began = Instant::now();
            while new.disk().counts().written_bytes < written_before + bytes {
                assert!(began.elapsed() < MINUTE, "{:?}", new.disk().counts());
                wait(MILLISECOND).await;
            }
            Instant::now()
        };
        lost.cut_power();
        let began = when_written(total_bytes / 20).await;
        let took = when_written(total_bytes).await - began;
        wait(MINUTE).await;
        let stored_bytes = new.metric_sum("hulse_log_entry_bytes_total", &[]).await;
        let written_bytes = new.disk().counts().written_bytes - written_before;
        // Only the entries count, and not the padding of their commits.
        let mb_per_second =
            0.95 * total_bytes as f64 / 1e6 / took.as_secs_f64() * stored_bytes as f64 / written_bytes as f64;
        let reads_per_mb = (reads() - reads_before) as f64 / (total_bytes as f64 / 1e6);
        eprintln!(
            "{mb_per_second:.1} MB/s, {reads_per_mb:.1} reads for each MB, {stored_bytes} of {written_bytes} bytes"
        );
        assert!((total_bytes..total_bytes * 5 / 4).contains(&stored_bytes), "{stored_bytes}");
        assert!(mb_per_second >= 62.5 && (1.0..=30.0).contains(&reads_per_mb), "{mb_per_second} {reads_per_mb}");
    });
}

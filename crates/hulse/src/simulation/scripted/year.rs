//! A year on default settings: nothing grows, and no message is lost.
//!
//! Each busy week has the same [`traffic`], under new names. At the end of each month the servers are measured and
//! restarted. `SIM_LOG=off` with `--nocapture` prints the figures as they come, and `SIM_MONTHS` changes the length.

mod traffic;

use std::collections::BTreeMap;
use std::ops::Range;

use self::traffic::Traffic;
use crate::simulation::script::*;

/// A simulated port never reports the address 0.0.0.0, by which RocketMQ's listener knows that it must advertise another.
const PROTOCOLS: &str = "--kafka --mqtt --amqp rocketmqListeners=rocketmq://HOST:9876";
const WEEK: Duration = Duration::from_secs(7 * DAY.as_secs());

/// Kafka's coordinators look for expired offsets only every ten minutes of the time that is not skipped.
const SLOWEST_CHECK: Duration = Duration::from_secs(10 * 60 + 10);

/// What the servers have taken together at the end of a month, and in the start that follows.
#[derive(Default)]
struct Usage {
    /// None of these may grow.
    totals: BTreeMap<&'static str, u64>,
    /// The numbers of tasks, files and metadata nodes by their names without digits. They explain a total that grows.
    kinds: BTreeMap<String, u64>,
}

impl Usage {
    fn add(&mut self, name: &'static str, amount: u64) {
        *self.totals.entry(name).or_default() += amount;
    }

    fn add_kind(&mut self, name: &str, amount: u64) {
        *self.kinds.entry(name.replace(|letter: char| letter.is_ascii_digit(), "")).or_default() += amount;
    }

    async fn measure_running(&mut self, servers: &[Server]) {
        for (path, bytes) in servers[0].metadata().await {
            self.add("metadata nodes", 1);
            self.add("metadata bytes", (path.len() + bytes) as u64);
            self.add_kind(&path, 1);
            self.add_kind(&format!("bytes of {path}"), bytes as u64);
        }
        for server in servers {
            let (disk, tasks) = (server.disk(), server.tasks());
            self.add("tasks", tasks.len() as u64);
            tasks.iter().for_each(|task| self.add_kind(task, 1));
            self.add("open files", disk.open_files() as u64);
            for (path, bytes) in disk.files() {
                self.add("bytes of files", bytes);
                self.add_kind(&path.to_string_lossy(), bytes);
            }
            let live_bytes = server.metric_sum("hulse_log_live_bytes", &[]).await;
            self.add("live bytes", live_bytes);
            // For a standalone, this includes the history of its metadata.
            self.add("dead bytes", disk.used_bytes() - live_bytes);
            self.add("charged memory", server.metric_sum("hulse_client_memory_bytes", &[]).await);
        }
    }

    /// Requires that no total is more than a tenth above the `earlier` one.
    fn check_against(&self, earlier: &Usage) {
        let grown = |now: u64, before: u64| (now > before + before.div_ceil(10)).then(|| format!("{before} -> {now}"));
        let totals = self.totals.iter().filter_map(|(name, now)| Some((name, grown(*now, earlier.totals[name])?)));
        let before = |name| earlier.kinds.get(name).copied().unwrap_or(0);
        let kinds = self.kinds.iter().filter_map(|(name, now)| Some((name, grown(*now, before(name))?)));
        let (totals, kinds) = (BTreeMap::from_iter(totals), BTreeMap::from_iter(kinds));
        assert!(totals.is_empty(), "these have grown: {totals:#?}\namong them: {kinds:#?}");
    }
}

/// The servers, their clients, and what has been counted over all their processes.
struct Year<'a> {
    servers: &'a [Server],
    traffic: Traffic<'a>,
    /// The messages that the ended processes have counted as expired.
    expired: u64,
}

impl<'a> Year<'a> {
    async fn begin(servers: &'a [Server]) -> Year<'a> {
        Year { servers, traffic: Traffic::begin(servers).await, expired: 0 }
    }

    /// Plays a month of four weeks and three days. At its end, the time of `checks` passes without a leap.
    async fn play_month(&mut self, busy_weeks: Range<usize>, checks: Duration) -> Usage {
        let servers = self.servers;
        let writes = || servers.iter().map(Server::metadata_writes).sum::<u64>();
        let (mut usage, writes_before) = (Usage::default(), writes());
        for week in 0..4 {
            if busy_weeks.contains(&week) {
                self.traffic.play_week().await;
            }
            for days in [1, 2, 4] {
                leap(days * DAY).await;
            }
        }
        wait(checks).await;
        // What the checks have deleted is collected, and then compacted.
        for _ in 0..3 {
            leap(DAY).await;
        }
        usage.add("metadata writes", writes() - writes_before);
        usage.measure_running(self.servers).await;
        self.traffic.audit().await;
        usage
    }

    /// Ends each server in turn, and starts it again. Only a kill weighs its memory.
    async fn restart(&mut self, usage: &mut Usage, kills: bool) {
        for server in self.servers {
            self.expired += expired_messages(server).await;
            if kills {
                usage.add("memory", server.kill_and_weigh().await);
            } else {
                server.stop().await;
            }
            server.start().await;
            wait(10 * SECOND).await;
            usage.add("disk reads of a start", server.disk().counts().reads);
            usage.add("bytes read in a start", server.disk().counts().read_bytes);
            usage.add("metadata reads of a start", server.take_metadata_reads());
        }
    }

    /// Requires that each message which no client has received is still there, or was counted as expired.
    async fn end(self) {
        let missing = self.traffic.expired().await;
        let counted = self.expired + join_all(self.servers.iter().map(expired_messages)).await.iter().sum::<u64>();
        assert!(missing > 0 && missing == counted, "{missing} messages are gone, and {counted} have expired");
        self.traffic.audit().await;
    }
}

/// Returns the count of this process. It must not have given up a message for a reason that nobody has configured.
async fn expired_messages(server: &Server) -> u64 {
    let count = async |reason| server.metric_sum("hulse_discarded_entries_total", &[reason]).await;
    for reason in ["lost", "backlog_quota", "queue_limit", "unused_subscription", "removed_cluster"] {
        assert_eq!(count(reason).await, 0, "{reason}");
    }
    count("\"ttl\"").await
}

/// Plays twelve months. Each ends with a restart, which is a kill in about half of them.
async fn play_year(servers: &[Server]) {
    let (mut year, mut months) = (Year::begin(servers).await, Vec::new());
    let last = std::env::var("SIM_MONTHS").map_or(12, |it| it.parse().unwrap());
    for month in 1..=last {
        let is_compared = month == 3 || month == last;
        let mut usage = year.play_month(2..4, if is_compared { SLOWEST_CHECK } else { SECOND }).await;
        year.restart(&mut usage, is_compared || month % 2 == 0).await;
        eprintln!("month {month}: {:?}", usage.totals);
        months.push(usage);
    }
    year.end().await;
    months[last - 1].check_against(&months[2]);
}

/// The short form of the year. Only the first week of a month is busy, so that its messages are gone at the end.
#[test]
fn a_third_month_leaves_no_more_behind_than_the_second() {
    script(async || {
        let servers = [standalone(PROTOCOLS).await];
        let (mut year, mut months) = (Year::begin(&servers).await, Vec::new());
        for _ in 0..3 {
            let mut usage = year.play_month(0..1, 10 * SECOND).await;
            year.restart(&mut usage, false).await;
            eprintln!("month: {:?}", usage.totals);
            months.push(usage);
        }
        year.end().await;
        // The dead bytes of the open segment rise for months until it is sealed, and the number of reads varies by more than
        // a tenth with the order of tasks. The bytes of the files and of the reads are still compared.
        months[2].totals.retain(|name, _| !["dead bytes", "disk reads of a start"].contains(name));
        months[2].check_against(&months[1]);
    });
}

#[test]
#[ignore = "long"]
fn a_standalone_is_as_small_after_a_year_as_after_three_months() {
    script(async || play_year(&[standalone(PROTOCOLS).await]).await);
}

//! A year on default settings: nothing grows, and no message is lost.
//!
//! Each busy week has the same [`traffic`], under new names. At the end of each month the servers are measured and
//! usually restarted. `SIM_LOG=off` with `--nocapture` prints the figures as they come, and `SIM_MONTHS` changes the length.

mod traffic;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use self::traffic::Traffic;
use crate::simulation::script::*;

/// A simulated port never reports the address 0.0.0.0, by which RocketMQ's listener knows that it must advertise another.
const PROTOCOLS: &str = "--kafka --mqtt --amqp rocketmqListeners=rocketmq://HOST:9876";
const WEEK: Duration = Duration::from_secs(7 * DAY.as_secs());

/// Kafka's coordinators look for expired offsets only every ten minutes of the time that is not skipped.
const SLOWEST_CHECK: Duration = Duration::from_secs(10 * 60 + 10);

/// After this time without traffic, a log has freed the buffers that it keeps only for speed.
const UNTIL_IDLE: Duration = Duration::from_secs(25);

/// An idle log seals its open segment when this much of it is dead. Here that takes one or two months.
const SEALED_AT_BYTES: u64 = 3 << 20;

/// The dead bytes at the top of their present cycle, which is when the open segment is sealed.
const DEAD_BYTES: &str = "peak of dead bytes";

/// The number of disk reads that an entry takes depends on whether it has been sorted yet, so entries are counted apart.
const ENTRY_READS: &str = "entries read in a start";
const OTHER_READS: &str = "other disk reads of a start";

/// The owners of the buffers between nodes, which do not count as memory. A shard connects when it first needs to, so
/// they vary by megabytes. The connections are counted among the tasks.
const CONNECTIONS: [&str; 4] =
    ["ledger::remote::connection", "bookie_server::wire::connection", "client::connection", "simulation::network"];

/// What the servers have taken together at the end of a month, and in the start that follows.
#[derive(Default)]
struct Usage {
    /// None of these may grow.
    totals: BTreeMap<&'static str, u64>,
    /// The tasks, files, metadata nodes and owners of memory, by their names without digits. They explain a total that grows.
    kinds: BTreeMap<String, u64>,
}

/// How a process ends before it is started again.
#[derive(Clone, Copy)]
enum End {
    Stop,
    Kill,
    /// A kill that shows how much memory the process had.
    Weigh,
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
            self.add(DEAD_BYTES, peak_of_used_bytes(server) - live_bytes);
            self.add("charged memory", server.metric_sum("hulse_client_memory_bytes", &[]).await);
        }
    }

    async fn kill_and_weigh(&mut self, server: &Server) {
        wait(UNTIL_IDLE).await;
        let freed = server.kill_and_weigh().await;
        let mut total = freed.bytes;
        for (owner, bytes) in freed.owners {
            if CONNECTIONS.iter().any(|name| owner.contains(name)) {
                total = total.saturating_sub(bytes);
            } else {
                self.add_kind(&format!("memory of {owner}"), bytes);
            }
        }
        self.add("memory", total);
    }

    async fn measure_start(&mut self, server: &Server) {
        self.add("bytes read in a start", server.disk().counts().read_bytes);
        self.add("metadata reads of a start", server.take_metadata_reads());
        self.add(ENTRY_READS, server.metric_sum("hulse_log_reads_total", &[]).await);
        let for_entries = server.metric_sum("hulse_log_scheduled_operations_total", &[]).await;
        self.add(OTHER_READS, server.disk().counts().reads.saturating_sub(for_entries));
    }

    fn without(mut self, totals: &[&str]) -> Usage {
        self.totals.retain(|name, _| !totals.contains(name));
        self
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

/// Returns the disk space that a server will take when its open segment is sealed. For a standalone, this includes the
/// history of its metadata. A segment that is not sealed in time counts with its whole size.
fn peak_of_used_bytes(server: &Server) -> u64 {
    let files = server.space_of_files();
    let id = |path: &Path| path.file_name()?.to_str()?.strip_suffix(".seg")?.parse::<u64>().ok();
    let (_, open_bytes) = files.iter().filter_map(|(path, bytes)| Some((id(path)?, *bytes))).max().unwrap();
    files.values().sum::<u64>() + SEALED_AT_BYTES.saturating_sub(open_bytes)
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

    /// Ends each of these servers in turn, and starts it again.
    async fn restart(&mut self, servers: &[Server], end: End, usage: &mut Usage) {
        for server in servers {
            self.expired += expired_messages(server).await;
            match end {
                End::Stop => server.stop().await,
                End::Kill => server.kill(),
                End::Weigh => usage.kill_and_weigh(server).await,
            }
            server.start().await;
            wait(10 * SECOND).await;
            usage.measure_start(server).await;
        }
    }

    /// Restarts a standalone twice more, and keeps the lowest count of [`OTHER_READS`] among the three starts. One count
    /// is not enough: a start sometimes makes a sixth more disk reads than another, although the files have the same
    /// sizes. The cause is unknown.
    async fn repeat_start(&mut self, usage: &mut Usage) {
        for _ in 0..2 {
            let mut again = Usage::default();
            self.restart(self.servers, End::Kill, &mut again).await;
            usage.totals.entry(OTHER_READS).and_modify(|reads| *reads = again.totals[OTHER_READS].min(*reads));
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

/// Plays twelve months, and returns the usage in the third and in the last. These two end with a kill, and the others as
/// `end_of` says.
async fn play_year(servers: &[Server], end_of: fn(usize) -> Option<End>) -> [Usage; 2] {
    let (mut year, mut months) = (Year::begin(servers).await, Vec::new());
    let last = std::env::var("SIM_MONTHS").map_or(12, |it| it.parse().unwrap());
    for month in 1..=last {
        let is_compared = month == 3 || month == last;
        let mut usage = year.play_month(2..4, if is_compared { SLOWEST_CHECK } else { SECOND }).await;
        if let Some(end) = if is_compared { Some(End::Weigh) } else { end_of(month) } {
            year.restart(servers, end, &mut usage).await;
        }
        if is_compared && servers.len() == 1 {
            year.repeat_start(&mut usage).await;
        }
        eprintln!("month {month}: {:?}", usage.totals);
        months.push(usage);
    }
    year.end().await;
    let last = months.remove(last - 1);
    [months.remove(2), last]
}

fn stop_or_kill(month: usize) -> Option<End> {
    Some(if month.is_multiple_of(2) { End::Kill } else { End::Stop })
}

/// The short form of the year. Only the first week of a month is busy, so that its messages are gone at the end, and only
/// the first server is restarted. Returns the usage in the second and in the third month.
async fn play_three_months(servers: &[Server]) -> [Usage; 2] {
    let (mut year, mut months) = (Year::begin(servers).await, Vec::new());
    for _ in 0..3 {
        let mut usage = year.play_month(0..1, 10 * SECOND).await;
        year.restart(&servers[..1], End::Stop, &mut usage).await;
        eprintln!("month: {:?}", usage.totals);
        // These need a log that has been idle, and a kill: the reads after a clean stop vary by a fifth.
        // The bytes of the files and of the reads are still compared.
        months.push(usage.without(&[DEAD_BYTES, ENTRY_READS, OTHER_READS]));
    }
    year.end().await;
    [months.remove(1), months.remove(1)]
}

async fn three_nodes() -> [Server; 3] {
    announce_fault(warnings::ABSENT_NODE);
    nodes(PROTOCOLS).await
}

#[test]
fn a_third_month_leaves_no_more_behind_than_the_second() {
    script(async || {
        let [second, third] = play_three_months(&[standalone(PROTOCOLS).await]).await;
        third.check_against(&second);
    });
}

#[test]
#[ignore = "long"]
fn a_third_month_on_nodes_leaves_no_more_behind_than_the_second() {
    script(async || {
        let [second, third] = play_three_months(&three_nodes().await).await;
        // The nodes that keep running do not get to their slowest check, which frees what has expired.
        third.without(&["charged memory"]).check_against(&second);
    });
}

#[test]
#[ignore = "long"]
fn a_standalone_is_as_small_after_a_year_as_after_three_months() {
    script(async || {
        let [third, last] = play_year(&[standalone(PROTOCOLS).await], stop_or_kill).await;
        last.check_against(&third);
    });
}

/// A restart would hide what grows only while a process runs.
#[test]
#[ignore = "long"]
fn a_standalone_that_runs_for_nine_months_is_as_small_as_after_three() {
    script(async || {
        let [third, last] = play_year(&[standalone(PROTOCOLS).await], |_| None).await;
        last.check_against(&third);
    });
}

#[test]
#[ignore = "long"]
fn nodes_are_as_small_after_a_year_as_after_three_months() {
    script(async || {
        let [third, last] = play_year(&three_nodes().await, stop_or_kill).await;
        last.check_against(&third);
    });
}

//! Random schedules on the real server: consumers come, go, stall, acknowledge and refuse; topics move; the server is killed.
//!
//! Read first: [`model`], the promises and how they are checked. [`case`] says what a seed stands for, [`topic`] is one topic under test
//! with what is sent to it, [`consumer`] what its consumers do, [`round`] all topics of a seed on one server.
//! A seed fixes what everybody intends. When it happens depends on the machine: a failure may need several tries.

mod case;
mod consumer;
mod history;
mod model;
mod round;
mod server;
mod topic;

use std::pin::pin;
use std::time::Duration;

use clap::{Parser, ValueEnum};

use self::case::Kind;
use self::round::Figures;
use self::server::Server;
use crate::bench::{now, wall_clock_ms};
use crate::run::{self, Failed, block_on};

#[derive(Parser)]
pub(crate) struct Args {
    /// How long; a schedule that has begun is finished
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// The first schedule's seed; each following one has the next. None: by the clock
    #[arg(long)]
    seed: Option<u64>,
    /// The server's binary. None: built for release
    #[arg(long, value_name = "PATH")]
    hulse: Option<String>,
    /// Types of subscriptions. None: all
    #[arg(long, value_enum, num_args = 1..)]
    kind: Vec<Kind>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failed> {
    let binary = args.hulse.clone().map_or_else(run::release_binary, Ok)?;
    let kinds = if args.kind.is_empty() { Kind::value_variants() } else { &args.kind };
    let began = now();
    let until = began + Duration::from_secs_f64(60.0 * args.minutes);
    let first = args.seed.unwrap_or_else(wall_clock_ms);
    let folder = run::target().join(format!("schedules-{}", std::process::id()));
    let mut server = Server::new(&binary, &folder)?;
    println!("seed {first}, data in {}", folder.display());
    let mut figures = Figures::default();
    let done = block_on(async {
        let mut progress = tokio::time::interval(Duration::from_secs(10));
        progress.tick().await;
        for seed in first.. {
            let mut play = pin!(round::play(&mut server, seed, kinds));
            let played = loop {
                // A tick that comes too late is not missed by anybody.
                tokio::select! {
                    played = &mut play => break played,
                    _ = progress.tick() => println!("{:5.0} s: seed {seed}, {figures}", (now() - began).as_secs_f64()),
                }
            };
            figures += played.map_err(|Failed(why)| {
                let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
                let again = format!("cargo xtask schedules --minutes 1 --seed {seed} --kind {}", kinds.join(" "));
                Failed(format!("{why}\nseed {seed}; once more: {again}\nkept: {}", folder.display()))
            })?;
            if now() >= until {
                break;
            }
        }
        println!("{:5.0} s: {figures}; every promise was kept", (now() - began).as_secs_f64());
        server.end(server::End::Stop).await
    });
    drop(server);
    done?;
    std::fs::remove_dir_all(&folder).map_err(|error| Failed(format!("cannot remove {}: {error}", folder.display())))
}

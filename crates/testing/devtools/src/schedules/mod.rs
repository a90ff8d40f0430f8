//! Randomized tests against a real server. Consumers join, leave, stall, acknowledge and negatively acknowledge, while
//! topics are unloaded and the server is killed. A *schedule* is one such random sequence of actions, derived from a
//! seed.
//!
//! Read first: [`model`], which defines the delivery guarantees and checks them. [`case`] derives the configuration
//! from a seed, [`topic`] is one topic under test with its producers, [`consumer`] implements the consumers' behaviour,
//! and [`round`] runs all topics of a seed on one server.
//!
//! A seed fixes every actor's decisions, but their timing depends on the machine, so reproducing a failure may take
//! several tries. `model_tests.rs` checks that the model detects injected bugs.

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
    /// Duration in minutes; a schedule that has started is run to its end
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Seed of the first schedule, incremented for each following one [default: from the clock]
    #[arg(long)]
    seed: Option<u64>,
    /// Server binary [default: a release build]
    #[arg(long, value_name = "PATH")]
    hulse: Option<String>,
    /// Subscription types to test [default: all]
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
                // A dropped or late progress tick is harmless.
                tokio::select! {
                    played = &mut play => break played,
                    _ = progress.tick() => println!("{:5.0} s: seed {seed}, {figures}", (now() - began).as_secs_f64()),
                }
            };
            figures += played.map_err(|Failed(why)| {
                let kinds: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
                let again = format!("cargo xtask sim schedules --minutes 1 --seed {seed} --kind {}", kinds.join(" "));
                Failed(format!("{why}\nseed {seed}; to reproduce: {again}\ndata kept in: {}", folder.display()))
            })?;
            if now() >= until {
                break;
            }
        }
        println!("{:5.0} s: {figures}; every promise was kept", (now() - began).as_secs_f64());
        server.end(server::Termination::Stop).await
    });
    drop(server);
    done?;
    std::fs::remove_dir_all(&folder).map_err(|error| Failed(format!("cannot remove {}: {error}", folder.display())))
}

//! Does what each message says. The end-to-end tests use it to try every call and every way to fail.
#![cfg(target_arch = "wasm32")]

use std::cell::RefCell;
use std::hint::black_box;

use hulse_function::{Handle, Level, Result, config, emit, emit_to, input, instance_id, log, metric, secret, state};

hulse_function::export!(obey);

thread_local! {
    static HELD: RefCell<Vec<Handle>> = const { RefCell::new(Vec::new()) };
}

fn obey(message: &[u8]) -> Result {
    let text = std::str::from_utf8(message)?;
    let (command, argument) = text.split_once(' ').unwrap_or((text, ""));
    let answer = match command {
        "config" => config(argument).ok_or("no such value")?,
        "secret" => secret(argument).ok_or("no such secret")?,
        "describe" => {
            let own = (input::topic(), input::key(), input::property("a"), input::event_time_ms(), instance_id());
            format!("{own:?} {}", input::properties_json())
        }
        "fail" if input::failures() < argument.parse()? => {
            emit(b"discarded");
            return Err("told to fail".into());
        }
        "panic" => panic!("told to panic"),
        "loop" => loop {
            black_box(());
        },
        "leak" => loop {
            black_box(Vec::leak(Vec::<u8>::with_capacity(1 << 20)));
        },
        "log" => {
            (0..argument.parse()?).for_each(|line: u32| log(Level::Warn, &format!("line {line}")));
            metric("lines", argument.parse()?);
            text.to_owned()
        }
        "swap" => {
            let old = state::get("value").unwrap_or_default();
            if argument.is_empty() {
                state::delete("value")
            } else {
                state::put("value", argument.as_bytes())
            }
            String::from_utf8(old)?
        }
        "twice" => {
            emit(format!("{argument} first").as_bytes());
            format!("{argument} second")
        }
        "route" => {
            emit_to(argument, b"routed").key("own").property("a", "own");
            return Ok(());
        }
        "hold" => {
            HELD.with_borrow_mut(|held| held.push(input::handle()));
            text.to_owned()
        }
        "release" => {
            HELD.take().into_iter().chain([input::handle()]).for_each(Handle::acknowledge);
            text.to_owned()
        }
        _ => text.to_owned(),
    };
    emit(answer.as_bytes());
    Ok(())
}

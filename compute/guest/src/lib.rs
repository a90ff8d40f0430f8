//! Write a Hulse function in Rust, and build it for `wasm32-unknown-unknown`.
//!
//! ```text
//! hulse_function::export!(shout);
//!
//! fn shout(input: &[u8]) -> hulse_function::Result {
//!     hulse_function::emit(&input.to_ascii_uppercase());
//!     Ok(())
//! }
//! ```
//!
//! This crate wraps the calls that `docs/processing/webassembly.md` specifies, and has no dependencies. A call that cannot be
//! carried out does not return: the message fails, and the next one gets a new copy of the module.
//! `tests/e2e/functions/test_function_wasm.py` runs its examples.
#![cfg(target_arch = "wasm32")]
#![allow(unsafe_code, reason = "imports and exports of a module cannot be written without it")]

use std::cell::RefCell;

/// The outcome of a function. After an error nothing that it has emitted is published, and the message is retried.
pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Makes a `fn(&[u8]) -> Result` the function of the module. It is called with the payload of each message.
#[macro_export]
macro_rules! export {
    ($function:expr) => {
        const _: () = {
            #[unsafe(export_name = "process")]
            extern "C" fn __process(_address: *const u8, length: usize) -> i32 {
                $crate::process($function, length)
            }
        };
    };
}

/// The message that is being processed.
pub mod input {
    use super::{host, text};

    /// Returns the full name of the topic or partition.
    pub fn topic() -> String {
        text(host::input_text(0)).unwrap_or_default()
    }

    pub fn key() -> Option<String> {
        text(host::input_text(1))
    }

    /// Returns the id as `ledger:entry:partition[:batch index]`.
    pub fn id() -> String {
        text(host::input_text(2)).unwrap_or_default()
    }

    /// Returns all properties as a JSON object.
    pub fn properties_json() -> String {
        text(host::input_text(3)).unwrap_or_default()
    }

    pub fn property(name: &str) -> Option<String> {
        text(host::property(name.as_ptr(), name.len()))
    }

    /// Returns the publish time in Unix milliseconds.
    pub fn publish_time_ms() -> u64 {
        host::input_number(0)
    }

    /// Returns the event time in Unix milliseconds, if the producer has set one.
    pub fn event_time_ms() -> Option<u64> {
        Some(host::input_number(1)).filter(|time| *time != 0)
    }

    /// Returns the handle with which the message is acknowledged under the guarantee `MANUAL`.
    pub fn handle() -> super::Handle {
        super::Handle(host::input_number(2))
    }

    /// Returns how often the message is known to have failed before.
    pub fn failures() -> u64 {
        host::input_number(3)
    }

    /// Returns whether the value is null. The payload is then empty.
    pub fn is_null() -> bool {
        host::input_number(4) != 0
    }
}

/// The state that all instances of the function share. A change is durable when its call returns, also if the message
/// fails afterwards.
pub mod state {
    use super::{bytes, host};

    pub fn get(key: &str) -> Option<Vec<u8>> {
        bytes(host::state_get(key.as_ptr(), key.len()))
    }

    pub fn put(key: &str, value: &[u8]) {
        host::state_put(key.as_ptr(), key.len(), value.as_ptr(), value.len());
    }

    pub fn delete(key: &str) {
        host::state_delete(key.as_ptr(), key.len());
    }

    /// Adds to a counter, which starts at 0, and returns the result.
    pub fn increment(key: &str, amount: i64) -> i64 {
        host::state_increment(key.as_ptr(), key.len(), amount)
    }
}

/// A message that can be acknowledged, also while a later one is processed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Handle(u64);

impl Handle {
    /// Acknowledges the message once the outputs of the current call are stored.
    pub fn acknowledge(self) {
        host::acknowledge(self.0);
    }
}

/// The message that was emitted last.
pub struct Emitted(());

impl Emitted {
    /// Replaces the key, which is otherwise that of the input.
    pub fn key(self, key: &str) -> Self {
        host::emit_key(key.as_ptr(), key.len());
        self
    }

    pub fn property(self, name: &str, value: &str) -> Self {
        host::emit_property(name.as_ptr(), name.len(), value.as_ptr(), value.len());
        self
    }
}

/// Publishes a message to the output topic, if the function returns `Ok`.
pub fn emit(payload: &[u8]) -> Emitted {
    emit_to("", payload)
}

/// Like [`emit`], but to another topic.
pub fn emit_to(topic: &str, payload: &[u8]) -> Emitted {
    host::emit(topic.as_ptr(), topic.len(), payload.as_ptr(), payload.len());
    Emitted(())
}

/// Returns a value of `--user-config`: a string as it is, and anything else as JSON.
pub fn config(name: &str) -> Option<String> {
    text(host::config(name.as_ptr(), name.len()))
}

/// Returns a value of `--secrets`.
pub fn secret(name: &str) -> Option<String> {
    text(host::secret(name.as_ptr(), name.len()))
}

/// Returns the number of this instance, counted from 0.
pub fn instance_id() -> u64 {
    host::input_number(5)
}

/// The level of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Debug,
    Info,
    Warn,
    Error,
}

/// Writes a line to the function's log and log topic.
pub fn log(level: Level, line: &str) {
    host::log(level as u32, line.as_ptr(), line.len());
}

/// Adds a value to one of the function's own metrics.
pub fn metric(name: &str, value: f64) {
    host::metric(name.as_ptr(), name.len(), value);
}

mod host {
    // The calls that are declared safe only read the module's memory, and trap if an address is outside it.
    #[link(wasm_import_module = "hulse")]
    unsafe extern "C" {
        pub(crate) unsafe fn take(address: *mut u8);
        pub(crate) safe fn input_text(field: u32) -> i32;
        pub(crate) safe fn input_number(field: u32) -> u64;
        pub(crate) safe fn property(name: *const u8, length: usize) -> i32;
        pub(crate) safe fn config(name: *const u8, length: usize) -> i32;
        pub(crate) safe fn secret(name: *const u8, length: usize) -> i32;
        pub(crate) safe fn emit(topic: *const u8, topic_length: usize, payload: *const u8, length: usize);
        pub(crate) safe fn emit_key(key: *const u8, length: usize);
        pub(crate) safe fn emit_property(name: *const u8, name_length: usize, value: *const u8, length: usize);
        pub(crate) safe fn acknowledge(handle: u64);
        pub(crate) safe fn fail(text: *const u8, length: usize);
        pub(crate) safe fn log(level: u32, text: *const u8, length: usize);
        pub(crate) safe fn metric(name: *const u8, length: usize, value: f64);
        pub(crate) safe fn state_get(key: *const u8, length: usize) -> i32;
        pub(crate) safe fn state_put(key: *const u8, key_length: usize, value: *const u8, length: usize);
        pub(crate) safe fn state_delete(key: *const u8, length: usize);
        pub(crate) safe fn state_increment(key: *const u8, length: usize, amount: i64) -> i64;
    }
}

/// Fetches the bytes whose length the latest call has returned.
fn bytes(length: i32) -> Option<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(length).ok()?];
    // SAFETY: the host writes exactly as many bytes as its latest call has returned, and the vector has that length.
    unsafe { host::take(bytes.as_mut_ptr()) };
    Some(bytes)
}

fn text(length: i32) -> Option<String> {
    String::from_utf8(bytes(length)?).ok()
}

fn fail(reason: &str) {
    host::fail(reason.as_ptr(), reason.len());
}

thread_local! {
    /// The buffer into which the host writes each payload.
    static PAYLOAD: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

#[unsafe(no_mangle)]
extern "C" fn hulse_abi() -> i32 {
    std::panic::set_hook(Box::new(|panic| fail(&panic.to_string())));
    1
}

#[unsafe(no_mangle)]
extern "C" fn alloc(length: usize) -> *mut u8 {
    PAYLOAD.with_borrow_mut(|payload| {
        payload.resize(length.max(payload.len()), 0);
        payload.as_mut_ptr()
    })
}

/// The body of the export that [`export!`] defines.
#[doc(hidden)]
pub fn process(function: impl FnOnce(&[u8]) -> Result, length: usize) -> i32 {
    let outcome = PAYLOAD.with_borrow(|payload| function(&payload[..length]));
    outcome.inspect_err(|error| fail(&error.to_string())).is_err().into()
}

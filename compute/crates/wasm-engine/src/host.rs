//! The calls that a module can import.
//!
//! Bytes and text go to the host as an address and a length. A call that has bytes for the module returns their length,
//! or -1 if there are none, and `take` copies them. A call that fails traps.

use instance::{Context, Level, StateOperation};
use serde_json::Value;
use wasmtime::{Caller, Engine, Error, Linker, Memory, ResourceLimiter, format_err};

/// The name under which modules import the calls.
pub(crate) const MODULE: &str = "hulse";

/// What the calls of one copy of a module work on.
pub(crate) struct Host {
    pub(crate) context: Context,
    pub(crate) limit: MemoryLimit,
    /// `None` until the module has started.
    pub(crate) memory: Option<Memory>,
    /// The text that the module has given for the failure of the current message.
    pub(crate) reason: Option<String>,
    /// The bytes that `take` copies.
    offered: Vec<u8>,
}

/// Limits the sum of a module's memories and tables.
pub(crate) struct MemoryLimit {
    left_bytes: usize,
    /// Whether the module was refused memory during the current message.
    pub(crate) was_exceeded: bool,
}

impl Host {
    pub(crate) fn new(context: Context, limit: MemoryLimit) -> Self {
        Host { context, limit, memory: None, reason: None, offered: Vec::new() }
    }

    fn offer(&mut self, bytes: Option<Vec<u8>>) -> Result<i32, Error> {
        let length = bytes.as_ref().map_or(Ok(-1), |bytes| i32::try_from(bytes.len()))?;
        self.offered = bytes.unwrap_or_default();
        Ok(length)
    }

    fn offer_text(&mut self, text: Option<String>) -> Result<i32, Error> {
        self.offer(text.map(String::into_bytes))
    }

    fn state(&mut self, key: &str, operation: StateOperation<'_>) -> Result<Option<Vec<u8>>, Error> {
        self.context.state.call(key, operation).map_err(|reason| format_err!("cannot use the state: {reason}"))
    }
}

impl MemoryLimit {
    pub(crate) fn new(bytes: usize) -> Self {
        MemoryLimit { left_bytes: bytes, was_exceeded: false }
    }

    fn grant(&mut self, current: usize, desired: usize, maximum: Option<usize>, unit_bytes: usize) -> bool {
        if maximum.is_some_and(|maximum| desired > maximum) {
            return false;
        }
        let left_bytes = self.left_bytes.checked_sub(desired.saturating_sub(current).saturating_mul(unit_bytes));
        self.was_exceeded |= left_bytes.is_none();
        self.left_bytes = left_bytes.unwrap_or(self.left_bytes);
        left_bytes.is_some()
    }
}

impl ResourceLimiter for MemoryLimit {
    fn memory_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> Result<bool, Error> {
        Ok(self.grant(current, desired, maximum, 1))
    }

    fn table_growing(&mut self, current: usize, desired: usize, maximum: Option<usize>) -> Result<bool, Error> {
        Ok(self.grant(current, desired, maximum, size_of::<usize>()))
    }

    /// Each memory reserves gigabytes of address space.
    fn memories(&self) -> usize {
        1
    }
}

/// The memory of the module that makes a call.
struct Guest<'a>(&'a mut [u8]);

impl Guest<'_> {
    fn bytes(&self, address: u32, length: u32) -> Result<&[u8], Error> {
        self.0.get(address as usize..).and_then(|rest| rest.get(..length as usize)).ok_or_else(out_of_bounds)
    }

    fn text(&self, address: u32, length: u32) -> Result<&str, Error> {
        std::str::from_utf8(self.bytes(address, length)?).map_err(|_| format_err!("a name, key or topic is not UTF-8"))
    }
}

fn out_of_bounds() -> Error {
    format_err!("an address that was passed to Hulse is outside the module's memory")
}

fn split<'a>(caller: &'a mut Caller<'_, Host>) -> Result<(Guest<'a>, &'a mut Host), Error> {
    let memory = caller.data().memory.ok_or_else(|| format_err!("a start function calls Hulse: use `_initialize`"))?;
    let (bytes, host) = memory.data_and_store_mut(caller);
    Ok((Guest(bytes), host))
}

pub(crate) fn linker(engine: &Engine) -> Result<Linker<Host>, Error> {
    let mut linker = Linker::new(engine);
    /// Defines a call. Its body has the module's memory and the host under the two names that come first.
    macro_rules! call {
        ($name:ident($guest:ident, $host:ident $(, $argument:ident: $type:ty)*) -> $result:ty $body:block) => {
            linker.func_wrap(MODULE, stringify!($name), |mut caller: Caller<'_, Host> $(, $argument: $type)*| -> Result<$result, Error> {
                let ($guest, $host) = split(&mut caller)?;
                $body
            })?;
        };
    }

    call!(take(guest, host, address: u32) -> () {
        let room = guest.0.get_mut(address as usize..).and_then(|rest| rest.get_mut(..host.offered.len()));
        room.ok_or_else(out_of_bounds)?.copy_from_slice(&host.offered);
        Ok(())
    });
    call!(input_text(_guest, host, field: u32) -> i32 {
        let input = &host.context.input;
        let text = match field {
            0 => Some(input.topic.to_string()),
            1 => input.key.clone(),
            2 => Some(input.id.to_string()),
            3 => Some(input.properties.iter().cloned().collect::<Value>().to_string()),
            _ => return Err(format_err!("`input_text` has no field {field}")),
        };
        host.offer_text(text)
    });
    call!(input_number(_guest, host, field: u32) -> u64 {
        let input = &host.context.input;
        Ok(match field {
            0 => input.publish_time_ms,
            1 => input.event_time_ms,
            2 => input.handle,
            3 => input.failures.into(),
            4 => input.payload.is_none().into(),
            5 => host.context.instance_id.unsigned_abs().into(),
            _ => return Err(format_err!("`input_number` has no field {field}")),
        })
    });
    call!(property(guest, host, name: u32, length: u32) -> i32 {
        let name = guest.text(name, length)?;
        let found = host.context.input.properties.iter().rfind(|(other, _)| other == name);
        host.offer_text(found.map(|(_, value)| value.clone()))
    });
    call!(config(guest, host, name: u32, length: u32) -> i32 {
        let value = host.context.user_config.get(guest.text(name, length)?);
        host.offer_text(value.map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned)))
    });
    call!(secret(guest, host, name: u32, length: u32) -> i32 {
        host.offer_text(host.context.secrets.get(guest.text(name, length)?).cloned())
    });

    call!(emit(guest, host, topic: u32, topic_length: u32, payload: u32, length: u32) -> () {
        let topic = Some(guest.text(topic, topic_length)?).filter(|topic| !topic.is_empty());
        host.context.emit(topic, guest.bytes(payload, length)?).map_err(Error::msg)
    });
    call!(emit_key(guest, host, key: u32, length: u32) -> () {
        host.context.set_key(guest.text(key, length)?).map_err(Error::msg)
    });
    call!(emit_property(guest, host, name: u32, name_length: u32, value: u32, length: u32) -> () {
        host.context.add_property(guest.text(name, name_length)?, guest.text(value, length)?).map_err(Error::msg)
    });
    call!(acknowledge(_guest, host, handle: u64) -> () {
        host.context.acknowledge(handle).map_err(Error::msg)
    });
    call!(fail(guest, host, text: u32, length: u32) -> () {
        host.reason = Some(Context::text(guest.bytes(text, length)?));
        Ok(())
    });
    call!(log(guest, host, level: u32, text: u32, length: u32) -> () {
        let level = [Level::Debug, Level::Info, Level::Warn].get(level as usize).copied().unwrap_or(Level::Error);
        host.context.log(level, guest.bytes(text, length)?);
        Ok(())
    });
    call!(metric(guest, host, name: u32, length: u32, value: f64) -> () {
        host.context.record_metric(guest.text(name, length)?, value).map_err(Error::msg)
    });

    call!(state_get(guest, host, key: u32, length: u32) -> i32 {
        let value = host.state(guest.text(key, length)?, StateOperation::Get)?;
        host.offer(value)
    });
    call!(state_put(guest, host, key: u32, key_length: u32, value: u32, length: u32) -> () {
        host.state(guest.text(key, key_length)?, StateOperation::Put(guest.bytes(value, length)?)).map(drop)
    });
    call!(state_delete(guest, host, key: u32, length: u32) -> () {
        host.state(guest.text(key, length)?, StateOperation::Delete).map(drop)
    });
    call!(state_increment(guest, host, key: u32, length: u32, amount: i64) -> i64 {
        let counter = host.state(guest.text(key, length)?, StateOperation::Increment(amount))?;
        let counter = counter.and_then(|bytes| bytes.try_into().ok()).map(i64::from_be_bytes);
        counter.ok_or_else(|| format_err!("the worker has returned no counter"))
    });
    Ok(linker)
}

//! MQTT's retained messages. A subscription gets none that is older than a confirmed one, and misses none.

use std::cell::Cell;
use std::net::IpAddr;
use std::ops::Range;

use super::register::Register;
use super::{Pool, WRITERS, Workload};
use crate::simulation::protocols::Attempt;
use crate::simulation::protocols::mqtt::FallibleDevice;

pub(super) struct Retained {
    /// The payload of each writer's topic.
    payloads: [Register<String>; WRITERS],
    devices: Pool<FallibleDevice>,
    /// Makes payloads and client ids unique.
    last_number: Cell<u32>,
}

impl Default for Retained {
    fn default() -> Self {
        let payloads = std::array::from_fn(|writer| Register::new(format!("state-{writer}")));
        Retained { payloads, devices: Pool::default(), last_number: Cell::default() }
    }
}

impl Workload for Retained {
    type Subject = usize;

    const NAME: &str = "retained messages";
    const PAUSE_MS: Range<u64> = 300..2000;

    async fn change(&self, writer: usize, node: IpAddr) -> Attempt<usize> {
        let (register, payload) = (&self.payloads[writer], self.next_number());
        let retain = async |device: &mut FallibleDevice| {
            register.write(Some(payload.clone()), device.retain(&register.name, &payload)).await
        };
        self.devices.call(node, self.connect(node), retain).await.map(|()| writer)
    }

    async fn ask(&self, writer: usize, node: IpAddr) -> Attempt<()> {
        let register = &self.payloads[writer];
        let read = async |device: &mut FallibleDevice| register.read(device.retained(&register.name)).await;
        self.devices.call(node, self.connect(node), read).await
    }

    fn subjects(&self) -> Vec<usize> {
        (0..WRITERS).collect()
    }
}

impl Retained {
    async fn connect(&self, node: IpAddr) -> Attempt<FallibleDevice> {
        FallibleDevice::connect(node, &format!("device-{}", self.next_number())).await
    }

    fn next_number(&self) -> String {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get().to_string()
    }
}

//! Injects and heals the faults of a cluster plan.

use super::super::bookie_faults::{heal_bookie_fault, inject_bookie_fault};
use super::super::client::Client;
use super::super::plan::Fault;
use super::History;
use crate::invariant::InvariantError;

impl History<'_> {
    pub(super) fn inject_fault(&mut self, index: usize) {
        let planned = &self.plan.faults[index];
        let until = planned.at + planned.lasts;
        self.sim.log(|| format!("{:?} for {:?}", planned.fault, planned.lasts));
        inject_bookie_fault(planned, &mut self.machines, &self.network);
        match &planned.fault {
            Fault::NoMetadata { client } => self.clients[*client].store.block(until),
            Fault::SessionLost { client } => self.clients[*client].store.lose_session(),
            Fault::ClientStops { client } => {
                let client = &mut self.clients[*client];
                client.paused_until = client.paused_until.max(until);
            }
            Fault::ClientIsKilled { client } => {
                self.clients[*client].is_alive = false;
                self.tasks.kill(*client);
                self.writers.retain(|_, writer| writer.client != *client);
                self.network.forget_client(*client);
            }
            _ => {}
        }
    }

    pub(super) fn heal_fault(&mut self, index: usize) -> Result<(), InvariantError> {
        let fault = &self.plan.faults[index].fault;
        heal_bookie_fault(fault, &mut self.machines)?;
        match *fault {
            Fault::SessionLost { client } => self.clients[client].store.renew_session(),
            // If the client was killed twice, it may have been restarted already.
            Fault::ClientIsKilled { client } if !self.clients[client].is_alive => {
                self.incarnations[client] += 1;
                let number = (client, self.incarnations[client]);
                self.clients[client] = Client::start(self.plan, number, &self.sim, &self.network, self.root.connect());
            }
            _ => {}
        }
        Ok(())
    }
}

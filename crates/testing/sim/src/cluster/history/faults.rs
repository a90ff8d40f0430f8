//! Injects and heals the faults of a cluster plan.

use super::super::around::{break_around, mend_around};
use super::super::client::Client;
use super::super::plan::Fault;
use super::History;
use crate::broken::Broken;

impl History<'_> {
    pub(super) fn break_something(&mut self, place: usize) {
        let planned = &self.plan.faults[place];
        let until = planned.at + planned.lasts;
        self.scene.tell(|| format!("{:?} for {:?}", planned.fault, planned.lasts));
        break_around(planned, &mut self.machines, &self.network);
        match &planned.fault {
            Fault::NoMetadata { client } => self.clients[*client].store.block(until),
            Fault::SessionLost { client } => self.clients[*client].store.lose_session(),
            Fault::ClientStops { client } => {
                let client = &mut self.clients[*client];
                client.stopped_until = client.stopped_until.max(until);
            }
            Fault::ClientIsKilled { client } => {
                self.clients[*client].is_alive = false;
                self.tasks.kill(*client);
                self.writings.retain(|_, writing| writing.client != *client);
                self.network.forget_client(*client);
            }
            _ => {}
        }
    }

    pub(super) fn mend(&mut self, place: usize) -> Result<(), Broken> {
        let fault = &self.plan.faults[place].fault;
        mend_around(fault, &mut self.machines)?;
        match *fault {
            Fault::SessionLost { client } => self.clients[client].store.renew_session(),
            // If the client was killed twice, it may have been restarted already.
            Fault::ClientIsKilled { client } if !self.clients[client].is_alive => {
                self.lives[client] += 1;
                let number = (client, self.lives[client]);
                self.clients[client] =
                    Client::start(self.plan, number, &self.scene, &self.network, self.root.connect());
            }
            _ => {}
        }
        Ok(())
    }
}

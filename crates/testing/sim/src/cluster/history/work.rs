//! Runs the workload steps of a simulated cluster's plan, and the actions that its ledger writers request. A `number`
//! identifies a ledger in the plan.

use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{Quorums, WriterEvent};
use rand::RngExt;

use super::super::operations::ClientOperation;
use super::super::plan::Work;
use super::super::writer_driver::{WriterAction, WriterDriver};
use super::{History, TaskOutput};

impl History<'_> {
    /// Starts a step of the plan.
    pub(super) fn begin(&mut self, work: Work) {
        self.sim.log(|| format!("{work:?}"));
        match work {
            Work::Create { client, ledger: number, quorums: (ensemble, write, ack) } => {
                let [ensemble, write, ack] = [ensemble, write, ack].map(|bookies| bookies as u32);
                let Some(quorums) = Quorums::new(ensemble, write, ack) else { return };
                if !self.clients[client].is_alive {
                    return;
                }
                let ledgers = self.clients[client].ledgers_with(quorums, None);
                let operation =
                    ClientOperation { ledgers: ledgers.clone(), tries: 20, ..self.operation(client, false) };
                let is_cached = self.plan.has_write_caches && number.is_multiple_of(2);
                self.tasks.spawn(client, async move {
                    let created = operation.create(Vec::from_iter(is_cached.then(ledger::write_cache::request))).await;
                    created.map_or(TaskOutput::Nothing, |new| TaskOutput::Created {
                        number,
                        client,
                        ledgers,
                        new: Box::new(new),
                    })
                });
            }
            Work::Add { ledger, entries, bytes } => {
                (0..entries).for_each(|_| self.with_writer(ledger, |writer| writer.add(bytes)));
            }
            Work::Close { ledger } => self.with_writer(ledger, |writer| writer.feed(WriterEvent::Close)),
            Work::Recover { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    self.recover(client, ledger, false);
                }
            }
            Work::Read { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    let operation = self.operation(client, false);
                    self.spawn(client, operation.read(ledger));
                }
            }
            Work::Repair { client, ledger, may_recover } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    self.repair(client, ledger, may_recover, false);
                }
            }
            Work::Delete { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    let operation = self.operation(client, false);
                    self.spawn(client, operation.delete(ledger));
                }
            }
        }
    }

    /// Calls `act` on the ledger's writer, if it has one, and performs the actions that result.
    pub(super) fn with_writer(&mut self, number: usize, act: impl FnOnce(&mut WriterDriver) -> Vec<WriterAction>) {
        let Some(writer) = self.writers.get_mut(&number) else { return };
        let actions = act(writer);
        let (client, ledger, ledgers) = (writer.client, writer.ledger(), writer.ledgers.clone());
        for action in actions {
            match action {
                WriterAction::Check(entry) => self.check_holders(ledger, entry),
                WriterAction::Seal { last_entry, length } => {
                    let operation = ClientOperation { ledgers: ledgers.clone(), ..self.operation(client, false) };
                    self.spawn(client, operation.close(ledger, last_entry, length));
                }
                WriterAction::Replace(failed_slots) => {
                    let ledgers = ledgers.clone();
                    self.tasks.spawn(client, async move {
                        TaskOutput::EnsembleChanged { number, outcome: ledgers.replace_bookies(&failed_slots).await }
                    });
                }
            }
        }
    }

    /// Schedules another search for replacement bookies, if the writer still has failed ensemble slots.
    pub(super) fn retry_later(&mut self, number: usize) {
        let Some(writer) = self.writers.get(&number).filter(|writing| writing.has_failed_slots()) else { return };
        let (client, events) = (writer.client, self.sim.events.clone());
        let pause = Duration::from_millis(self.scheduling.random_range(5..500));
        self.tasks.spawn(client, async move {
            events.pause(client, pause).await;
            TaskOutput::Retry { number }
        });
    }

    pub(super) fn recover(&mut self, client: usize, ledger: LedgerId, must_succeed: bool) {
        let operation = ClientOperation {
            ledgers: self.clients[client].recovering.clone(),
            ..self.operation(client, must_succeed)
        };
        self.spawn(client, operation.recover(ledger));
    }

    pub(super) fn repair(&mut self, client: usize, ledger: LedgerId, may_recover: bool, must_succeed: bool) {
        let operation = self.operation(client, must_succeed);
        let store = self.clients[client].store.clone();
        let (connections, seed) = self.clients[client].bookie_connections();
        self.spawn(client, operation.repair(ledger, may_recover, store, connections, seed));
    }

    pub(super) fn operation(&self, client: usize, must_succeed: bool) -> ClientOperation {
        let (sim, ledgers) = (self.sim.clone(), self.clients[client].ledgers.clone());
        ClientOperation { sim, client, ledgers, tries: if must_succeed { 100 } else { 3 }, must_succeed }
    }

    pub(super) fn spawn(&mut self, client: usize, operation: impl Future<Output = ()> + 'static) {
        self.tasks.spawn(client, async move {
            operation.await;
            TaskOutput::Nothing
        });
    }

    /// Returns the id of the ledger if it was created and the client is running.
    fn reachable(&self, client: usize, number: usize) -> Option<LedgerId> {
        self.created.get(&number).copied().filter(|_| self.clients[client].is_alive)
    }
}

//! Runs the workload steps of a cluster plan, and the actions that writers request.

use std::time::Duration;

use bookkeeper_proto::LedgerId;
use ledger::{Quorums, WriterEvent};
use rand::Rng;

use super::super::errands::Errand;
use super::super::plan::Work;
use super::super::writing::{Wish, Writing};
use super::{Ended, History};

impl History<'_> {
    /// Starts a step of the plan.
    pub(super) fn begin(&mut self, work: Work) {
        self.scene.tell(|| format!("{work:?}"));
        match work {
            Work::Create { client, ledger: number, quorums: (ensemble, write, ack) } => {
                let [ensemble, write, ack] = [ensemble, write, ack].map(|bookies| bookies as u32);
                let Some(quorums) = Quorums::new(ensemble, write, ack) else { return };
                if !self.clients[client].is_alive {
                    return;
                }
                let ledgers = self.clients[client].ledgers_with(quorums, None);
                let errand = Errand { ledgers: ledgers.clone(), tries: 20, ..self.errand(client, false) };
                self.tasks.spawn(client, async move {
                    let created = errand.create().await;
                    created.map_or(Ended::Nothing, |new| Ended::Created { number, client, ledgers, new: Box::new(new) })
                });
            }
            Work::Add { ledger, entries, bytes } => {
                (0..entries).for_each(|_| self.write(ledger, |writing| writing.add(bytes)));
            }
            Work::Close { ledger } => self.write(ledger, |writing| writing.hear(WriterEvent::Close)),
            Work::Recover { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    self.recover(client, ledger, false);
                }
            }
            Work::Read { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    let errand = self.errand(client, false);
                    self.spawn(client, errand.read(ledger));
                }
            }
            Work::Repair { client, ledger, may_recover } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    self.repair(client, ledger, may_recover, false);
                }
            }
            Work::Delete { client, ledger } => {
                if let Some(ledger) = self.reachable(client, ledger) {
                    let errand = self.errand(client, false);
                    self.spawn(client, errand.delete(ledger));
                }
            }
        }
    }

    pub(super) fn write(&mut self, number: usize, act: impl FnOnce(&mut Writing) -> Vec<Wish>) {
        let Some(writing) = self.writings.get_mut(&number) else { return };
        let wishes = act(writing);
        let (client, ledger, ledgers) = (writing.client, writing.ledger(), writing.ledgers.clone());
        for wish in wishes {
            match wish {
                Wish::Check(entry) => self.check_holders(ledger, entry),
                Wish::Seal { last_entry, length } => {
                    let errand = Errand { ledgers: ledgers.clone(), ..self.errand(client, false) };
                    self.spawn(client, errand.close(ledger, last_entry, length));
                }
                Wish::Replace(vacancies) => {
                    let ledgers = ledgers.clone();
                    self.tasks.spawn(client, async move {
                        Ended::Succession { number, succession: ledgers.replace_bookies(&vacancies).await }
                    });
                }
            }
        }
    }

    pub(super) fn retry_later(&mut self, number: usize) {
        let Some(writing) = self.writings.get(&number).filter(|writing| writing.has_vacancies()) else { return };
        let (client, agenda) = (writing.client, self.scene.agenda.clone());
        let pause = Duration::from_millis(self.scheduling.random_range(5..500));
        self.tasks.spawn(client, async move {
            agenda.pause(client, pause).await;
            Ended::Retry { number }
        });
    }

    pub(super) fn recover(&mut self, client: usize, ledger: LedgerId, must_succeed: bool) {
        let errand = Errand { ledgers: self.clients[client].recovering.clone(), ..self.errand(client, must_succeed) };
        self.spawn(client, errand.recover(ledger));
    }

    pub(super) fn repair(&mut self, client: usize, ledger: LedgerId, may_recover: bool, must_succeed: bool) {
        let errand = self.errand(client, must_succeed);
        let store = self.clients[client].store.clone();
        let (ways, rng) = self.clients[client].ways();
        self.spawn(client, errand.repair(ledger, may_recover, store, ways, rng));
    }

    pub(super) fn errand(&self, client: usize, must_succeed: bool) -> Errand {
        let (scene, ledgers) = (self.scene.clone(), self.clients[client].ledgers.clone());
        Errand { scene, client, ledgers, tries: if must_succeed { 100 } else { 3 }, must_succeed }
    }

    pub(super) fn spawn(&mut self, client: usize, errand: impl Future<Output = ()> + 'static) {
        self.tasks.spawn(client, async move {
            errand.await;
            Ended::Nothing
        });
    }

    fn reachable(&self, client: usize, number: usize) -> Option<LedgerId> {
        self.created.get(&number).copied().filter(|_| self.clients[client].is_alive)
    }
}

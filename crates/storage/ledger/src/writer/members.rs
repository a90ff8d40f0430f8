use bookkeeper_proto::{EntryId, Seat};

use super::Quorums;

/// Who holds the entries of a ledger that is being written, by position in the ensemble. Sets of positions are bits.
pub(super) struct Members {
    /// By position: who sits there, or sat there last.
    seats: Vec<Seat>,
    /// Positions whose bookie failed and has no successor yet.
    vacant: u64,
    /// Those of them for which successors are being looked for.
    changing: Option<u64>,
}

impl Members {
    pub(super) fn new(quorums: Quorums) -> Members {
        Members { seats: (0..quorums.ensemble() as u32).map(Seat).collect(), vacant: 0, changing: None }
    }

    /// `None`: its place is vacant.
    pub(super) fn seat_at(&self, position: usize) -> Option<Seat> {
        (self.vacant & 1 << position == 0).then(|| self.seats[position])
    }

    /// `None`: it failed, or belongs to another ledger.
    pub(super) fn position_of(&self, seat: Seat) -> Option<usize> {
        let position = self.seats.iter().position(|member| *member == seat)?;
        self.seat_at(position).map(|_| position)
    }

    pub(super) fn has_vacancies(&self) -> bool {
        self.vacant != 0
    }

    pub(super) fn vacate(&mut self, positions: u64) {
        self.vacant |= positions;
    }

    pub(super) fn take_over(&mut self, position: usize, seat: Seat) {
        self.seats[position] = seat;
        self.vacant &= !(1 << position);
    }

    pub(super) fn is_changing(&self) -> bool {
        self.changing.is_some()
    }

    /// The vacant positions, if there are any and nobody looks for successors already.
    pub(super) fn begin_change(&mut self) -> Option<Vec<usize>> {
        if self.vacant == 0 || self.changing.is_some() {
            return None;
        }
        self.changing = Some(self.vacant);
        Some((0..self.seats.len()).filter(|position| self.vacant & 1 << position != 0).collect())
    }

    /// Whether more bookies failed since the change began.
    pub(super) fn end_change(&mut self) -> bool {
        let asked = self.changing.take().unwrap_or(0);
        self.vacant & !asked != 0
    }

    /// Whether every entry still finds an ack quorum.
    pub(super) fn can_serve(&self, quorums: Quorums) -> bool {
        (0..quorums.ensemble() as i64).all(|first| {
            let write_set = quorums.write_set(EntryId(first));
            write_set.filter(|position| self.seat_at(*position).is_some()).count() >= quorums.ack()
        })
    }
}

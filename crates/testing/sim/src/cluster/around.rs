//! What goes wrong with bookies and the ways to them, and its end.

use super::machine::{Crash, Machine};
use super::network::{Direction, Network, Route};
use super::plan::{Cut, Fault, PlannedFault};
use crate::broken::Broken;

/// Breaks it; does nothing for what befalls clients.
pub(super) fn break_around(planned: &PlannedFault, machines: &mut [Machine], network: &Network) {
    let until = planned.at + planned.lasts;
    match &planned.fault {
        Fault::Crash { bookie, crash } => machines[*bookie].crash(*crash),
        Fault::DiskFails { bookie, after } => machines[*bookie].fail_disk(*after),
        Fault::DiskIsFull { bookie } => machines[*bookie].fill_disk(),
        Fault::DiskIsSlow { bookie, commit } => machines[*bookie].slow_down(until, *commit),
        Fault::Partition { clients, bookies, cut } => {
            let routes = clients.iter().flat_map(|client| bookies.iter().map(|bookie| (*client, *bookie)));
            for (client, bookie) in routes {
                let route = Route { client, bookie };
                if *cut != Cut::ToClients {
                    network.block(route, Direction::ToBookie, until);
                }
                if *cut != Cut::ToBookies {
                    network.block(route, Direction::ToClient, until);
                }
            }
        }
        Fault::Disconnect { client, bookie } => network.disconnect(Route { client: *client, bookie: *bookie }),
        Fault::NoMetadata { .. }
        | Fault::SessionLost { .. }
        | Fault::ClientStops { .. }
        | Fault::ClientIsKilled { .. } => {}
    }
}

/// Mends what does not end by itself.
pub(super) fn mend_around(fault: &Fault, machines: &mut [Machine]) -> Result<(), Broken> {
    match fault {
        Fault::Crash { bookie, crash } => {
            if let Crash::PowerLoss { .. } = crash {
                // If its disk had too little to do until now.
                machines[*bookie].crash(Crash::PowerLoss { after: 0 });
            }
            // Does nothing if it is lost.
            machines[*bookie].start()
        }
        Fault::DiskIsFull { bookie } => {
            machines[*bookie].empty_disk();
            Ok(())
        }
        _ => Ok(()),
    }
}

//! Injects and heals the faults of simulated bookies and of the network routes to them. The simulations with and
//! without brokers share this code.

use super::machine::{Crash, Machine};
use super::network::{Direction, Network, Route};
use super::plan::{Fault, PartitionDirection, PlannedFault};
use crate::invariant::InvariantError;

/// Injects a bookie or network fault. Client faults are ignored.
pub(super) fn inject_bookie_fault(planned: &PlannedFault, machines: &mut [Machine], network: &Network) {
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
                if *cut != PartitionDirection::ToClients {
                    network.block(route, Direction::ToBookie, until);
                }
                if *cut != PartitionDirection::ToBookies {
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

/// Heals a bookie fault that does not end by itself.
pub(super) fn heal_bookie_fault(fault: &Fault, machines: &mut [Machine]) -> Result<(), InvariantError> {
    match fault {
        Fault::Crash { bookie, crash } => {
            if let Crash::PowerLoss { .. } = crash {
                // The disk may not have reached the operation at which it was to lose power.
                machines[*bookie].crash(Crash::PowerLoss { after: 0 });
            }
            // This does nothing if the machine is permanently lost.
            machines[*bookie].start()
        }
        Fault::DiskIsFull { bookie } => {
            machines[*bookie].empty_disk();
            Ok(())
        }
        _ => Ok(()),
    }
}

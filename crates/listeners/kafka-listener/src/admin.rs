//! The requests of admin clients, other than those about groups, records and transactions.

mod acls;
mod configs;
mod replicas;
mod topics;
mod users;

pub(crate) use self::acls::{check as check_acl, views as acl_views};
pub(crate) use self::configs::views as config_views;
pub(crate) use self::topics::check_not_internal;
use crate::{Api, Area, Code, Refusal, Settings, api};

/// Kafka's numbers for the operations that an ACL allows.
pub(crate) mod operation {
    pub(crate) const READ: i8 = 3;
    pub(crate) const WRITE: i8 = 4;
    pub(crate) const CREATE: i8 = 5;
    pub(crate) const DELETE: i8 = 6;
    pub(crate) const ALTER: i8 = 7;
    pub(crate) const DESCRIBE: i8 = 8;
    pub(crate) const DESCRIBE_CONFIGS: i8 = 10;
    pub(crate) const ALTER_CONFIGS: i8 = 11;
    pub(crate) const IDEMPOTENT_WRITE: i8 = 12;
}

pub(crate) struct Admin;

impl Area for Admin {
    type Connection = ();

    const APIS: &'static [Api] = &[
        Api::raw(kafka_protocol::messages::ApiKey::CreateTopics, 1..=7, topics::serve_create),
        api!(DeleteTopics, 1..=6, topics::delete),
        api!(CreatePartitions, 0..=3, topics::add_partitions),
        api!(DescribeConfigs, 1..=4, configs::describe),
        api!(AlterConfigs, 0..=2, configs::replace),
        api!(IncrementalAlterConfigs, 0..=1, configs::alter),
        api!(ListConfigResources, 0..=1, configs::resources::list),
        api!(DescribeAcls, 1..=3, acls::describe),
        api!(CreateAcls, 1..=3, acls::create),
        api!(DeleteAcls, 1..=3, acls::delete),
        api!(DescribeLogDirs, 1..=4, replicas::describe_log_dirs),
        api!(ElectLeaders, 0..=2, replicas::elect_leaders),
        api!(AlterPartitionReassignments, 0..=1, replicas::reassign),
        api!(ListPartitionReassignments, 0..=0, replicas::list_reassignments),
        api!(DescribeUserScramCredentials, 0..=0, users::describe_credentials),
        api!(AlterUserScramCredentials, 0..=0, users::alter_credentials),
    ];

    fn new(_: &Settings) -> Admin {
        Admin
    }
}

/// Returns the error code and message for `result`. What may pass is reported as a timeout, which applications retry.
pub(crate) fn outcome<T>(result: Result<T, Refusal>) -> (i16, Option<kafka_protocol::protocol::StrBytes>) {
    match result {
        Ok(_) => (0, None),
        Err(refusal) => {
            let refusal = refusal.retried_as(Code::RequestTimedOut);
            (refusal.code(), refusal.text())
        }
    }
}

pub(crate) fn invalid_request(message: impl Into<String>) -> Refusal {
    Refusal::new(Code::InvalidRequest, message)
}

/// Runs a change in a task of its own, so that it is not cut short when the client disconnects.
async fn to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    runtime::spawn_with_result("Kafka admin request", change)
        .await
        .unwrap_or_else(|_| Err(broker::BrokerError::stopping().into()))
}

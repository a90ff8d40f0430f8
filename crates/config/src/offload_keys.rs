//! The keys of tiered storage, shared by `hulse standalone` and `hulse broker`.

use broker::api::Offload;
use broker::api::offload::prefers_bookies;

use super::cluster_keys::Names;
use super::table::{AtLeastOne, Optional, Parse, keys};

/// A number from -1 on, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionalNumber(pub Option<i64>);

impl Parse for OptionalNumber {
    const EXPECTED: &'static str = "a whole number, -1 for never, or an empty value";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { <i64 as Parse>::parse(text).map(|number| Self(Some(number))) }
    }
}

/// Whether bookies are read before tiered storage, or `None` if the value is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadPriority(pub Option<bool>);

impl Parse for ReadPriority {
    const EXPECTED: &'static str = "tiered-storage-first or bookkeeper-first";
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() { Some(Self(None)) } else { prefers_bookies(text).map(|first| Self(Some(first))) }
    }
}

keys! {
    /// When and where ledgers are offloaded.
    OffloadKeys;
    "managedLedgerOffloadDriver" driver: String = "", "", "Where closed ledgers are offloaded to: aws-s3, S3 (any server with that protocol), google-cloud-storage, azureblob, aliyun-oss, or filesystem (a directory). If empty, only namespaces and topics with offload policies of their own are offloaded.";
    "managedLedgerOffloadAutoTriggerSizeThresholdBytes" size_threshold: i64 = "-1", "bytes", "Size of a topic's closed ledgers above which the oldest are offloaded. 0 offloads each ledger when it is closed, and -1 none.";
    "managedLedgerOffloadThresholdInBytes" threshold_bytes: OptionalNumber = "", "bytes", "Another name for managedLedgerOffloadAutoTriggerSizeThresholdBytes, which it overrides.";
    "managedLedgerOffloadThresholdInSeconds" threshold_seconds: i64 = "-1", "s", "Time after its closing at which a ledger is offloaded. -1 means that age alone offloads nothing.";
    "managedLedgerOffloadDeletionLagMs" deletion_lag_ms: i64 = "14400000", "ms", "Time for which an offloaded ledger also stays on its bookies. -1 means for as long as the topic keeps it.";
    "managedLedgerOffloadDeletionLagInMillis" deletion_lag_in_millis: OptionalNumber = "", "ms", "Another name for managedLedgerOffloadDeletionLagMs, which it overrides.";
    "managedLedgerDataReadPriority" read_priority: ReadPriority = "tiered-storage-first", "", "Where a ledger that is both offloaded and on bookies is read: tiered-storage-first or bookkeeper-first. If that read fails, the other copy is read.";
    "managedLedgerOffloadedReadPriority" offloaded_read_priority: ReadPriority = "", "", "Another name for managedLedgerDataReadPriority, which it overrides.";
    "managedLedgerOffloadMaxThreads" max_transfers: AtLeastOne = "2", "ledgers", "Number of ledgers that are uploaded to one store, or verified there, at a time. Each takes 11 MB of memory.";
    "managedLedgerOffloadMaxBytesPerSecond" max_bytes_per_second: i64 = "-1", "bytes/s", "Rate limit for all uploads to tiered storage and their verification together. -1 or 0 means no limit. Not in Pulsar.";
    "managedLedgerOffloadAllowedEndpoints" allowed_endpoints: Names = "", "", "The stores that the offload policies of namespaces and topics may use besides the broker's own, separated by commas: URLs of endpoints, file:// URLs of directories, and names of drivers, which allow that provider's own endpoints. Not in Pulsar.";
    "managedLedgerOffloadBucket" bucket: String = "", "", "Bucket, or Azure container, for offloaded ledgers.";
    "managedLedgerOffloadKeyPrefix" key_prefix: String = "", "", "Folder, such as prod/east, for the objects of this cluster in every bucket and directory, so that clusters can share them. Ledgers that are offloaded already stay where they are. Java brokers do not support it. Not in Pulsar.";
    "managedLedgerOffloadRegion" region: String = "", "", "Region of the bucket for offloaded ledgers.";
    "managedLedgerOffloadServiceEndpoint" endpoint: String = "", "URL", "Endpoint of the store for offloaded ledgers. If empty, the provider's own endpoint is used.";
    "managedLedgerOffloadReadBufferSizeInBytes" read_bytes: Optional = "", "bytes", "Size of one range read from tiered storage, and of the blocks that are written there, from 64 KiB to 4 MiB. If empty, it is 1 MiB.";
    "s3ManagedLedgerOffloadBucket" s3_bucket: String = "", "", "Overrides managedLedgerOffloadBucket for the drivers aws-s3, S3 and aliyun-oss.";
    "s3ManagedLedgerOffloadRegion" s3_region: String = "", "", "Overrides managedLedgerOffloadRegion for the drivers aws-s3, S3 and aliyun-oss.";
    "s3ManagedLedgerOffloadServiceEndpoint" s3_endpoint: String = "", "URL", "Overrides managedLedgerOffloadServiceEndpoint for the drivers aws-s3, S3 and aliyun-oss.";
    "s3ManagedLedgerOffloadReadBufferSizeInBytes" s3_read_bytes: Optional = "", "bytes", "Overrides managedLedgerOffloadReadBufferSizeInBytes for the drivers aws-s3, S3 and aliyun-oss.";
    "gcsManagedLedgerOffloadBucket" gcs_bucket: String = "", "", "Overrides managedLedgerOffloadBucket for the driver google-cloud-storage.";
    "gcsManagedLedgerOffloadRegion" gcs_region: String = "", "", "Overrides managedLedgerOffloadRegion for the driver google-cloud-storage.";
    "gcsManagedLedgerOffloadReadBufferSizeInBytes" gcs_read_bytes: Optional = "", "bytes", "Overrides managedLedgerOffloadReadBufferSizeInBytes for the driver google-cloud-storage.";
    "s3ManagedLedgerOffloadCredentialId" s3_key_id: String = "", "", "Id of the access key for S3. If empty, credentials come from AWS's environment variables, ~/.aws/credentials, a web identity, the container or the instance.";
    "s3ManagedLedgerOffloadCredentialSecret" s3_secret: String = "", "", "Secret of the access key for S3.";
    "s3ManagedLedgerOffloadRole" s3_role: String = "", "ARN", "Role that the broker assumes, with its other credentials, to access S3.";
    "s3ManagedLedgerOffloadRoleSessionName" s3_session: String = "pulsar-s3-offload", "", "Name of the session in which the broker assumes s3ManagedLedgerOffloadRole.";
    "gcsManagedLedgerOffloadServiceAccountKeyFile" gcs_key_file: String = "", "path", "JSON key file of the service account for Google Cloud Storage. If empty, Google's application default credentials are used.";
    "fileSystemURI" directory: String = "", "URL", "Directory for offloaded ledgers with the driver filesystem, as file:///PATH. All brokers of a cluster must see the same files there.";
}

impl OffloadKeys {
    /// Returns the broker's own settings, with its credentials.
    pub fn settings(&self) -> Offload {
        let field = |name: &str| match name {
            "s3ManagedLedgerOffloadCredentialId" => Some(self.s3_key_id.clone()),
            "s3ManagedLedgerOffloadCredentialSecret" => Some(self.s3_secret.clone()),
            _ => self.runtime.iter().find(|(key, _)| *key == name).map(|(_, text)| text.clone()),
        };
        Offload {
            threshold_bytes: self.threshold_bytes.0.or(Some(self.size_threshold)),
            deletion_lag_ms: self.deletion_lag_in_millis.0.or(Some(self.deletion_lag_ms)),
            prefers_bookies: self.offloaded_read_priority.0.or(self.read_priority.0),
            ..Offload::of_fields(field)
        }
    }
}

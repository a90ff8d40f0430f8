//! What an operator sees of background jobs.

use metadata::Expected;

use crate::simulation::script::*;

#[test]
fn a_job_that_keeps_failing_is_a_condition_of_its_own_server() {
    script(async || {
        const RULES: &str = "/hulse/mqtt-rules";
        const WARNING: &str = "cannot read the mapping rules of MQTT, trying again";
        let [node] = nodes("--mqtt").await;
        let other = standalone("--mqtt").await;
        let last_success = async || node.metric("hulse_job_last_success_timestamp_seconds", &["mapping rules"]).await;
        let before = last_success().await;
        node.store().put(RULES, "damaged".into(), Expected::Any).await.unwrap();
        wait(4 * MINUTE).await;
        assert_eq!(node.findings().await.count(&list::JOB_FAILING), 0);
        assert!(!is_logged(WARNING));

        announce(WARNING);
        let repair = async {
            let found = node.findings().await;
            let cause = &found.worst(&list::JOB_FAILING).unwrap().cause;
            assert!(cause.contains("unable to read the mapping rules of MQTT for 5 minutes: "), "{cause}");
            assert!(is_logged(WARNING));
            assert_eq!(last_success().await, before);
            assert_eq!(other.findings().await.count(&list::JOB_FAILING), 0);
            node.store().delete(RULES, Expected::Any).await.unwrap();
        };
        node.cures(&[list::JOB_FAILING], repair).await;
        assert!(last_success().await >= before + 300.0);
        assert!(is_logged("a background job succeeds again"));
    });
}

use metadata::MemoryStore;

use super::*;

fn store() -> Arc<dyn MetadataStore> {
    Arc::new(MemoryStore::new())
}

#[test]
fn golden_record_of_version_1() {
    let promoted = Bytes::from_static(br#"{"reason":null,"generation":7}"#);
    assert_eq!(Record::decode(&promoted).unwrap(), Record { reason: None, generation: 7 });
    assert_eq!(restored_node(Some(&promoted), "r"), r#"{"reason":"r","generation":7}"#);
    assert_eq!(restored_node(None, "r"), r#"{"reason":"r","generation":0}"#);
}

#[tokio::test(start_paused = true)]
async fn all_processes_learn_of_a_mark_and_of_a_promotion() {
    let store = store();
    let first = CopyStatus::open(store.clone()).await.unwrap();
    let second = CopyStatus::open(store.clone()).await.unwrap();
    tokio::spawn(second.clone().follow());
    assert_eq!(second.require_original().await, Ok(()));

    first.yield_to(1, "first").await.unwrap();
    first.yield_to(2, "second").await.unwrap();
    assert_eq!(second.until_copy().await.reason, "first");
    assert!(CopyStatus::open(store).await.unwrap().check().is_err());

    first.promote().await.unwrap();
    assert_eq!(first.check(), Ok(()));
    second.until_original().await;
}

#[tokio::test(start_paused = true)]
async fn a_promotion_outranks_an_owner_whose_clock_is_ahead() {
    let (status, ahead) = (CopyStatus::open(store()).await.unwrap(), u64::MAX / 2);
    assert!(status.yield_to(ahead, "r").await.unwrap().check().is_err());
    assert_eq!(status.promote().await.unwrap(), Record { reason: None, generation: ahead + 1 });
    assert_eq!(status.yield_to(ahead, "r").await.unwrap().check(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn work_waits_for_the_check_of_a_store_but_not_for_ever() {
    let (status, began) = (CopyStatus::open(store()).await.unwrap(), Instant::now());
    status.begin_check();
    assert_eq!((status.require_original().await, began.elapsed()), (Ok(()), CHECK_PATIENCE));

    status.begin_check();
    let check = async {
        tokio::time::sleep(CHECK_PATIENCE / 2).await;
        status.yield_to(1, "r").await.unwrap();
        status.end_check();
    };
    assert!(tokio::join!(status.require_original(), check).0.is_err());
}

#[tokio::test]
async fn a_corrupt_node_is_not_taken_for_an_original() {
    let store = store();
    store.put(NODE, "{".into(), Expected::Any).await.unwrap();
    assert!(matches!(CopyStatus::open(store).await, Err(StatusError::Corrupt)));
}

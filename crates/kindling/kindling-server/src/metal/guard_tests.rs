//! An order to overwrite a machine's disks is neither lost to nor revived by a stale record.

use kindling_client::metal::{Facts, Mac};
use serde_json::json;

use super::record::{MetalRecord, Stage};
use crate::store::Store;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_needs_the_current_record_and_holds_only_in_its_own_cluster() {
    let chainfire = access_test::Chainfire::start().await;
    let store = Store::new(&chainfire.client("service/kindling"));
    let machine: Mac = "525400000007".parse().unwrap();
    let erasing = json!({"erasing": {"node": "node07", "disk": "A", "wipe": true, "begun": true}});
    let mut record = MetalRecord::new(Facts::default(), 1).at(serde_json::from_value(erasing).unwrap());
    let own_cluster = store.cluster_id().await.unwrap();

    let mut revision = 0;
    for (ordered_in, expected) in [
        (own_cluster, record.stage.clone()),
        (own_cluster ^ 1, Stage::Discovered),
    ] {
        record.ordered_in = Some(ordered_in);
        assert!(store.put_metal(&machine, revision, &record, false).await.unwrap());
        assert!(!store.put_metal(&machine, revision, &record, false).await.unwrap());
        assert!(!store.forget_metal(&machine, revision).await.unwrap());
        let stored = store.metal(&machine).await.unwrap().unwrap();
        assert_eq!(stored.value.stage, expected);
        assert_eq!(store.all_metal().await.unwrap()[&machine].value.stage, expected);
        revision = stored.revision;
    }
    assert!(store.forget_metal(&machine, revision).await.unwrap());
}

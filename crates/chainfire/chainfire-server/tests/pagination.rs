//! Paginated listing as Kubernetes does it: each page starts after the previous page's last key, and is read
//! at the first page's revision.

use chainfire_client::wire::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, kv_client::KvClient,
};
use tonic::{Code, transport::Channel};

use crate::common::Cluster;

const KEY_COUNT: usize = 30;
const PAGE_SIZE: usize = 4;

fn key(number: usize) -> String {
    format!("/pods/{number:02}")
}

/// Returns the revision of the write.
async fn put(kv: &mut KvClient<Channel>, key: String, value: &'static str) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    let reply = kv.put(request).await.unwrap().into_inner();
    reply.header.unwrap().revision
}

fn first_page() -> RangeRequest {
    RangeRequest {
        key: "/pods/".into(),
        // `0` is the byte after `/`, so the range covers every key with the prefix.
        range_end: "/pods0".into(),
        limit: PAGE_SIZE as i64,
        ..Default::default()
    }
}

fn page_after(page: &RangeResponse, revision: i64) -> RangeRequest {
    RangeRequest {
        // Appending a zero byte gives the smallest key after the page's last key.
        key: [&page.kvs.last().unwrap().key[..], b"\0"].concat().into(),
        revision,
        ..first_page()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_page_has_the_keys_and_the_count_of_the_first_revision() {
    let cluster = Cluster::start(1).await;
    let address = format!("http://{}", cluster.members[0].client);
    let mut kv = KvClient::connect(address).await.unwrap();
    let mut list_revision = 0;
    for number in 0..KEY_COUNT {
        list_revision = put(&mut kv, key(number), "old").await;
    }

    let mut request = first_page();
    let mut current_revision = list_revision;
    for first_index in (0..KEY_COUNT).step_by(PAGE_SIZE) {
        let page = kv.range(request).await.unwrap().into_inner();
        let keys: Vec<_> = page.kvs.iter().map(|kv| kv.key.clone()).collect();
        let expected: Vec<_> = (first_index..KEY_COUNT).take(PAGE_SIZE).map(key).collect();
        assert_eq!(keys, expected);
        assert!(page.kvs.iter().all(|kv| kv.value == "old"), "{page:?}");
        assert_eq!(page.count, (KEY_COUNT - first_index) as i64);
        assert_eq!(page.more, first_index + PAGE_SIZE < KEY_COUNT);
        assert_eq!(page.header.as_ref().unwrap().revision, current_revision);
        request = page_after(&page, list_revision);
        // Between pages, delete the next page's first key, overwrite the last key and add a new one. The list
        // must show none of this. The writes start only after the second page, so that one page is read with
        // an explicit revision that is still the latest.
        if first_index > 0 {
            let delete = DeleteRangeRequest {
                key: key(first_index + PAGE_SIZE).into(),
                ..Default::default()
            };
            kv.delete_range(delete).await.unwrap();
            put(&mut kv, key(KEY_COUNT - 1), "new").await;
            current_revision = put(&mut kv, key(KEY_COUNT + first_index), "new").await;
        }
    }

    // A compaction past the list's revision makes the next page fail.
    let page = kv.range(first_page()).await.unwrap().into_inner();
    let compaction = CompactionRequest {
        revision: put(&mut kv, key(0), "new").await,
        physical: false,
    };
    kv.compact(compaction).await.unwrap();
    let error = kv.range(page_after(&page, current_revision)).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange, "{error}");
}

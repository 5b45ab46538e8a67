//! Tests that an error response or an incomplete listing is never mistaken for a missing object or a
//! successful write.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use hearth_service::http_client;

use super::{Depth, IfExists, Listing, S3, S3Location};

fn location(endpoint: &str) -> S3Location {
    S3Location {
        endpoint: endpoint.to_owned(),
        bucket: "backups".to_owned(),
        prefix: "site".to_owned(),
        access_key: "access".to_owned(),
        secret_key: "secret".to_owned(),
        ..S3Location::default()
    }
}

/// Returns a store backed by a mock server. `respond` maps the request line and headers to a status and a
/// body.
fn mock_store(respond: impl Fn(&str) -> (u16, String) + Send + 'static) -> S3 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = respond(&head.join("\n"));
            let length = body.len();
            let response = format!(
                "HTTP/1.1 {status} Mock\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
            );
            stream.write_all(response.as_bytes()).unwrap();
        }
    });
    let mut store = S3::new(&location(&endpoint)).unwrap();
    // The default client would use a proxy from the environment. This one connects directly.
    store.client = http_client::direct().tls_certs_only([]).build().unwrap();
    store
}

/// Returns a listing page with one object. A `token` announces a further page.
fn page(key: &str, token: Option<&str>) -> String {
    let next = token
        .map(|token| format!("<NextContinuationToken>{token}</NextContinuationToken>"))
        .unwrap_or_default();
    let namespace = "http://s3.amazonaws.com/doc/2006-03-01/";
    format!(
        "<ListBucketResult xmlns=\"{namespace}\"><Contents><Key>{key}</Key></Contents>{next}</ListBucketResult>"
    )
}

#[tokio::test]
async fn only_not_found_means_that_an_object_is_absent() {
    let missing = mock_store(|_| (404, String::new()));
    assert_eq!(missing.get("object").await.unwrap(), None);
    missing.delete("object").await.unwrap();
    assert!(
        missing
            .put("object", Vec::new(), IfExists::Replace)
            .await
            .is_err()
    );
    assert!(missing.list("backups/", Depth::Recursive).await.is_err());

    // Any other failure is an error for every operation, even if its body looks like a valid listing.
    for status in [301, 400, 403, 409] {
        let store = mock_store(move |_| (status, page("site/backups/a", None)));
        assert!(store.get("object").await.is_err(), "{status}");
        assert!(store.delete("object").await.is_err(), "{status}");
        assert!(
            store.put("object", Vec::new(), IfExists::Replace).await.is_err(),
            "{status}"
        );
        assert!(
            store.put("object", Vec::new(), IfExists::Keep).await.is_err(),
            "{status}"
        );
        assert!(
            store.list("backups/", Depth::Recursive).await.is_err(),
            "{status}"
        );
    }
}

#[tokio::test]
async fn a_write_that_keeps_an_existing_object_is_conditional() {
    // The server refuses every unconditional write, so an error shows that one was sent. It answers a
    // conditional write with 200 (created) or 412 (the object exists).
    for conditional_status in [200, 412] {
        let store = mock_store(move |head| {
            let is_conditional = head.contains("if-none-match: *");
            let status = if is_conditional { conditional_status } else { 403 };
            (status, String::new())
        });
        store.put("object", Vec::new(), IfExists::Keep).await.unwrap();
        assert!(store.put("object", Vec::new(), IfExists::Replace).await.is_err());
    }
}

#[tokio::test]
async fn a_listing_is_complete_or_fails() {
    // The first page always lists `backups/a` and announces a second. Each case gives that second page, and
    // either the names that the listing returns or a part of its error message.
    for (second_page, expected) in [
        (page("site/backups/b", None), "backups/a backups/b"),
        (page("other/backups/b", None), "a key outside the prefix"),
        (page("site/chunks/b", None), "a key outside the prefix"),
        (page("site/backups/b", Some("second")), "the same page twice"),
        ("<html></html>".to_owned(), "unexpected response"),
    ] {
        let store = mock_store(move |head| {
            if head.contains("continuation-token=second") {
                (200, second_page.clone())
            } else {
                (200, page("site/backups/a", Some("second")))
            }
        });
        let outcome = match store.list("backups/", Depth::Recursive).await {
            Ok(Listing { objects, .. }) => {
                let names: Vec<String> = objects.into_iter().map(|object| object.name).collect();
                names.join(" ")
            }
            Err(error) => error.to_string(),
        };
        assert!(outcome.contains(expected), "{outcome}");
    }
}

#[test]
fn a_location_has_no_credentials_in_its_url_and_stays_below_its_prefix() {
    type Change = fn(&mut S3Location);
    let changes: [Change; 9] = [
        |s3| s3.endpoint = "http://user@s3.invalid".to_owned(),
        |s3| s3.endpoint = "http://:secret@s3.invalid".to_owned(),
        |s3| s3.endpoint = "http://s3.invalid/?key=secret".to_owned(),
        |s3| s3.bucket = "backups/other".to_owned(),
        |s3| s3.bucket = "..".to_owned(),
        |s3| s3.prefix = "site/../other".to_owned(),
        |s3| s3.prefix = "site/./other".to_owned(),
        |s3| s3.prefix = "site//other".to_owned(),
        |s3| s3.ca_certificate = Some("not a certificate".to_owned()),
    ];
    let valid = location("http://s3.invalid");
    S3::new(&valid).unwrap();
    for change in changes {
        let mut invalid = valid.clone();
        change(&mut invalid);
        assert!(S3::new(&invalid).is_err(), "{invalid}");
    }
}

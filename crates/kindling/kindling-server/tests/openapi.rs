//! Checks that the committed OpenAPI document matches the router. Regenerate it with `UPDATE_EXPECT=1 cargo
//! test -p kindling-server --test openapi`.

#![allow(clippy::unwrap_used, reason = "tests")]

use expect_test::expect_file;

#[test]
fn the_committed_document_is_current() {
    let text = kindling_server::openapi_json().unwrap();
    assert_eq!(hearth_api::lint(&serde_json::from_str(&text).unwrap()), [""; 0]);
    expect_file!["../../../../openapi/kindling.json"].assert_eq(&text);
}

//! Checks that the committed OpenAPI document matches the router. Run with `UPDATE_EXPECT=1` to regenerate
//! it.

use expect_test::expect_file;

#[test]
fn the_committed_document_is_current_and_has_no_defects() {
    let text = iam_server::api::openapi();
    let defects = hearth_api::lint(&serde_json::from_str(&text).unwrap());
    assert!(defects.is_empty(), "{defects:?}");
    expect_file!["../../../../openapi/aegis.json"].assert_eq(&text);
}

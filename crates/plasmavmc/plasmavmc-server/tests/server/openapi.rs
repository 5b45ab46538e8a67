//! Checks that the committed OpenAPI document matches the code.

use std::path::Path;

#[test]
fn the_committed_openapi_file_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../openapi/plasmavmc.json");
    let actual = plasmavmc_server::openapi_json();
    assert_eq!(hearth_api::lint(&serde_json::from_str(&actual).unwrap()), [""; 0]);
    let should_update = std::env::var_os("UPDATE_EXPECT").is_some();
    if should_update {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, &actual).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == actual,
        "openapi/plasmavmc.json is stale; run this test with UPDATE_EXPECT=1"
    );
}

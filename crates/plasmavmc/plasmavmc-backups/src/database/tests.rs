//! Authorization tests. A database backup exposes the database's keys, so backup permissions alone are not
//! enough.

use std::time::{Instant, SystemTime};

use iam_client::records::deny_key;
use iam_client::testing::TestWorld;
use iam_client::{Node, Role};
use serde_json::json;

use super::*;

#[test]
fn a_database_backup_needs_the_permission_to_read_keys_in_its_project() {
    let world = TestWorld::new().unwrap();
    let shop = world.project("shop").unwrap();
    let other = world.project("other").unwrap();
    let ada = world.user("ada").unwrap();
    world.bind(ada, Role::Admin, Node::Project(shop));
    let authorizer = world.authorizer();
    let token = world.token(ada).unwrap();
    let actor = authorizer.authenticate(&token, SystemTime::now()).unwrap();
    let ctx = OpContext::new(actor, "test", Instant::now(), world.authorizer());
    let database = SavedDatabase {
        name: "orders".to_owned(),
        keyspace: 7,
    };

    // Ada administers `shop` and cannot see `other`.
    authorize(&ctx, shop, &database).unwrap();
    let error = authorize(&ctx, other, &database).unwrap_err();
    assert_eq!(error.kind, ErrorKind::NotFound);

    // A cluster-wide rule now denies reading keys. Ada may still back up VMs, but not the database.
    let key = deny_key("0199c2f2-7d3c-7a53-9b7e-2f6f0a4b1c2d".parse().unwrap());
    let deny = json!({"v": 1, "node": {"kind": "root"}, "actions": ["db.key.read"]}).to_string();
    authorizer.apply(authorizer.revision() + 1, [(key.as_str(), Some(deny.as_bytes()))]);
    ctx.check("vmc.vm.backup", &ResourceRef::Project(shop)).unwrap();
    let error = authorize(&ctx, shop, &database).unwrap_err();
    assert_eq!(error.kind, ErrorKind::PermissionDenied);
}

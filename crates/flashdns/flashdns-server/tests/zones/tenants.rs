//! No zone shadows another tenant's names, or changes what other tenants' guests resolve.
//!
//! The tenants are the projects `p` and `q`, and their guests are VMs. A zone's options decide who gets
//! answers:
//!
//! - `private`: only the guests of its project
//! - `public`, the default: also clients that query the server non-recursively
//! - `approved`, for a public zone: also the nodes, which use the server as their resolver
//! - `shared`: everyone, including the guests of other projects
//!
//! The user `root` administers the cluster. A number at the end of a request or table row is the expected
//! HTTP status.

use flashdns_core::Rtype;
use serde_json::{Value, json};

use super::ZoneFixture;
use crate::guests::{RelayNode, guest};

/// The last byte of the address that each kind of client gets for a name, or `None` if it gets no address.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answers {
    pub(super) p_guest: Option<u8>,
    pub(super) q_guest: Option<u8>,
    /// A recursive query from a node.
    pub(super) node: Option<u8>,
    /// A non-recursive query.
    pub(super) direct: Option<u8>,
}

impl Answers {
    pub(super) fn all(last_byte: u8) -> Self {
        Self {
            p_guest: Some(last_byte),
            q_guest: Some(last_byte),
            node: Some(last_byte),
            direct: Some(last_byte),
        }
    }
}

pub(super) fn resolve_as_each_client(fixture: &ZoneFixture, name: &str) -> Answers {
    // A guest's query reaches the server through its node, which relays it with the guest's project.
    let node = RelayNode::new(&fixture.server);
    let as_guest = |project| {
        let no_private_network = 0;
        let origin = guest(project, no_private_network, [10, 77, 0, 9]);
        let reply = node.query(&origin, name, Rtype::A);
        // All test addresses are in 192.0.2.0/24, so search the raw reply for that prefix.
        let address = reply.windows(4).find(|bytes| bytes.starts_with(&[192, 0, 2]));
        address.map(|address| address[3])
    };
    let with_dig = |flag| {
        let text = fixture.server.dig(&[name, flag, "+short"]).text;
        let last_byte = text.trim().rsplit('.').next().unwrap();
        last_byte.parse().ok()
    };
    Answers {
        p_guest: as_guest("p"),
        q_guest: as_guest("q"),
        node: with_dig("+recurse"),
        direct: with_dig("+norecurse"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_client_sees_only_the_zones_that_are_meant_for_it() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };

    // The zone of `p` starts public and unapproved. Each check below continues with the zones of the last.
    fixture
        .create_zone("p-admin", json!({"name": "corp.example"}))
        .await;
    fixture
        .set_records("p-admin", "corp.example", &["www.corp.example A 192.0.2.1"], 200)
        .await;
    assert_eq!(
        resolve_as_each_client(&fixture, "www.corp.example"),
        Answers {
            p_guest: Some(1),
            q_guest: None,
            node: None,
            direct: Some(1)
        }
    );
    check_unapproved_zone_captures_no_aliases(&fixture).await;
    check_approval_and_sharing(&fixture).await;
    check_private_zones_take_precedence(&fixture).await;
    check_private_zones_outlive_the_public_one(&fixture).await;
    fixture.server.stop().await;
}

/// The ALIAS and CNAME records of other zones must not reveal an unapproved zone to further clients. Only the
/// guests of `p` follow them into `corp.example`.
async fn check_unapproved_zone_captures_no_aliases(fixture: &ZoneFixture) {
    let alias_records = [
        "alias.hearth.internal ALIAS www.corp.example.",
        "cname.hearth.internal CNAME www.corp.example.",
    ];
    fixture
        .set_records("root", "hearth.internal", &alias_records, 200)
        .await;
    assert_eq!(
        resolve_as_each_client(fixture, "alias.hearth.internal"),
        Answers {
            p_guest: Some(1),
            q_guest: None,
            node: None,
            direct: None
        }
    );
    assert_eq!(
        resolve_as_each_client(fixture, "cname.hearth.internal"),
        Answers {
            p_guest: Some(1),
            q_guest: None,
            node: None,
            direct: None
        }
    );
}

/// Only a cluster administrator can extend the zone to the nodes and to other projects. A shared zone still
/// does not appear in another project's API.
async fn check_approval_and_sharing(fixture: &ZoneFixture) {
    for (change, expected) in [
        (
            json!({"approved": true}),
            Answers {
                p_guest: Some(1),
                q_guest: None,
                node: Some(1),
                direct: Some(1),
            },
        ),
        (json!({"visibility": "shared"}), Answers::all(1)),
    ] {
        fixture
            .call("p-admin", "PATCH /v1/zones/corp.example", change.clone(), 403)
            .await;
        fixture
            .call("root", "PATCH /v1/zones/corp.example", change, 200)
            .await;
        assert_eq!(resolve_as_each_client(fixture, "www.corp.example"), expected);
    }
    fixture
        .call("q-admin", "GET /v1/zones/corp.example", Value::Null, 404)
        .await;
}

/// A private zone of the same name takes precedence, but only for its own project's guests.
async fn check_private_zones_take_precedence(fixture: &ZoneFixture) {
    let private = json!({"name": "corp.example", "options": {"visibility": "private"}});
    fixture.create_zone("q-admin", private.clone()).await;
    fixture
        .set_records("q-admin", "corp.example", &["www.corp.example A 192.0.2.2"], 200)
        .await;
    assert_eq!(
        resolve_as_each_client(fixture, "www.corp.example"),
        Answers {
            p_guest: Some(1),
            q_guest: Some(2),
            node: Some(1),
            direct: Some(1)
        }
    );

    // `p` can add one private zone beside its public one. `NAME@PROJECT` selects a private zone, which the
    // users of other projects cannot find.
    assert_eq!(
        fixture.create_zone("p-admin", private.clone()).await["id"],
        "corp.example.@p"
    );
    fixture.call("p-admin", "POST /v1/zones", private, 409).await;
    fixture
        .set_records(
            "p-admin",
            "corp.example@p",
            &["www.corp.example A 192.0.2.3"],
            200,
        )
        .await;
    fixture
        .set_records(
            "p-admin",
            "corp.example@q",
            &["www.corp.example A 192.0.2.4"],
            404,
        )
        .await;
    assert_eq!(
        resolve_as_each_client(fixture, "www.corp.example"),
        Answers {
            p_guest: Some(3),
            q_guest: Some(2),
            node: Some(1),
            direct: Some(1)
        }
    );

    // The private zone of `q` cannot become public, because the public name is taken.
    fixture
        .call(
            "q-admin",
            "PATCH /v1/zones/corp.example",
            json!({"visibility": "public"}),
            409,
        )
        .await;
}

/// Without the public zone, only the private ones answer, and the plain name is ambiguous.
async fn check_private_zones_outlive_the_public_one(fixture: &ZoneFixture) {
    fixture
        .call("p-admin", "DELETE /v1/zones/corp.example", Value::Null, 204)
        .await;
    assert_eq!(
        resolve_as_each_client(fixture, "www.corp.example"),
        Answers {
            p_guest: Some(3),
            q_guest: Some(2),
            node: None,
            direct: None
        }
    );
    fixture
        .call("root", "GET /v1/zones/corp.example", Value::Null, 400)
        .await;
}

/// Checks that a project's administrator can set neither options that need a cluster administrator (403) nor
/// invalid ones, such as another user's key (400).
async fn check_options_of_new_and_existing_zones(fixture: &ZoneFixture) {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let local = socket.local_addr().unwrap();
    // `local` and `mapped` are two forms of an address of the node itself, which only `root` may notify.
    let mapped = format!("[::ffff:127.0.0.1]:{}", local.port());
    fixture.create_key("p-admin", json!({"name": "own"})).await;
    fixture.create_key("q-admin", json!({"name": "foreign"})).await;
    let own_keys = json!({"transfer_keys": ["own"], "notify_key": "own"});
    fixture
        .create_zone("p-admin", json!({"name": "old.test", "options": own_keys}))
        .await;
    for (options, status) in [
        (json!({"approved": true}), 403),
        (json!({"visibility": "shared"}), 403),
        (json!({"notify": [local]}), 403),
        (json!({"notify": [mapped]}), 403),
        (json!({"transfer_keys": ["own", "foreign"]}), 400),
        (json!({"transfer_keys": ["missing"]}), 400),
        (json!({"notify_key": "foreign"}), 400),
        (
            json!({"visibility": "private", "allow_transfer": ["127.0.0.1"]}),
            400,
        ),
    ] {
        let zone = json!({"name": "new.test", "options": options});
        fixture.call("p-admin", "POST /v1/zones", zone, status).await;
        fixture
            .call("p-admin", "PATCH /v1/zones/old.test", options, status)
            .await;
    }
    fixture
        .call(
            "root",
            "PATCH /v1/zones/old.test",
            json!({"notify": [local]}),
            200,
        )
        .await;
    fixture
        .call("p-admin", "DELETE /v1/zones/old.test", Value::Null, 204)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_cannot_shadow_names_of_other_tenants() {
    let Some(fixture) = ZoneFixture::new().await else {
        return;
    };
    fixture
        .create_zone("p-admin", json!({"name": "a.example.org"}))
        .await;
    fixture
        .set_records(
            "p-admin",
            "a.example.org",
            &["x.used.a.example.org A 192.0.2.1"],
            200,
        )
        .await;
    check_which_zone_names_are_allowed(&fixture).await;
    check_nested_zones(&fixture).await;

    // A private zone can have any name, so the name is checked when the zone becomes public.
    let private = json!({"name": "x.a.example.org", "options": {"visibility": "private"}});
    fixture.create_zone("q-admin", private).await;
    let public = json!({"visibility": "public"});
    fixture
        .call("q-admin", "PATCH /v1/zones/x.a.example.org", public, 403)
        .await;
    check_options_of_new_and_existing_zones(&fixture).await;
    fixture.server.stop().await;
}

async fn check_which_zone_names_are_allowed(fixture: &ZoneFixture) {
    for (user, name, status) in [
        // At, below or above the zone of `p`.
        ("q-admin", "A.example.org.", 409),
        ("q-admin", "free.a.example.org", 403),
        ("q-admin", "example.org", 403),
        // A top-level domain needs a cluster administrator.
        ("q-admin", "com", 403),
        // Invalid names.
        ("q-admin", ".", 400),
        ("q-admin", "*.example.net", 400),
        ("q-admin", "b\\195\\188cher.example", 400),
        // At, below or above a built-in zone.
        ("q-admin", "hearth.internal", 409),
        ("q-admin", "p.hearth.internal", 409),
        ("q-admin", "www.hearth.internal", 403),
        ("q-admin", "5.77.10.in-addr.arpa", 403),
        ("q-admin", "10.in-addr.arpa", 403),
        // A cluster administrator may nest zones, unless they would hide another project's names.
        ("root", "x.p.hearth.internal", 400),
        ("root", "used.a.example.org", 412),
        ("root", "free.a.example.org", 201),
        ("root", "10.in-addr.arpa", 201),
        ("q-admin", "b.example.org", 201),
    ] {
        fixture
            .call(
                user,
                "POST /v1/zones",
                json!({"name": name, "project": "q"}),
                status,
            )
            .await;
    }
}

/// The closest enclosing zone answers, except for the DS record, which the parent serves. Expects the zones
/// `free.a.example.org` and `10.in-addr.arpa` that `check_which_zone_names_are_allowed` created.
async fn check_nested_zones(fixture: &ZoneFixture) {
    let half_digest = "AB".repeat(16);
    let ds = format!("1 13 2 {half_digest} {half_digest}");
    let delegation = [
        "free.a.example.org NS ns.hearth.internal.",
        &format!("free.a.example.org DS {ds}"),
    ];
    fixture
        .set_records("p-admin", "a.example.org", &delegation, 200)
        .await;
    assert!(
        fixture
            .send_query("free.a.example.org DS")
            .starts_with("1 13 2 ABAB")
    );
    assert_eq!(fixture.serial("free.a.example.org"), 1);
    // The built-in reverse zone still answers, although `10.in-addr.arpa` now encloses it.
    assert!(
        fixture
            .send_query("77.10.in-addr.arpa SOA")
            .contains("hostmaster.hearth.internal.")
    );
}

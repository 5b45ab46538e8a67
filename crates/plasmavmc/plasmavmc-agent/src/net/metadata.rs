//! The metadata service of one guest. The guest is identified by the tap on which the request arrives.
//!
//! It serves the same settings in three layouts: NoCloud, EC2 and OpenStack. Each layout is a table of files;
//! directory listings are derived from the table, so a client that walks them never meets a 404.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::json;

use super::guest::Guest;
use super::seed;

/// Where a guest finds the files of its NoCloud seed.
pub(super) const SEED_URL: &str = "http://169.254.169.254/nocloud/";

/// The listed API versions, which are those that cloud-init and CirrOS request. Any other date is served too.
const EC2_VERSIONS: &str = "1.0\n2009-04-04\n2016-09-02\n2018-09-24\n2021-03-23\nlatest\n";
const OPENSTACK_VERSIONS: &str = "2012-08-10\n2013-04-04\n2013-10-17\n2015-10-15\n2018-08-27\nlatest\n";

/// File contents by path.
type Files = BTreeMap<String, Vec<u8>>;

pub(super) fn router(guest: Guest) -> Router {
    Router::new()
        .route("/", get(serve))
        .route("/{*path}", get(serve))
        .with_state(Arc::new(guest))
}

async fn serve(State(guest): State<Arc<Guest>>, uri: Uri) -> Response {
    let Some(body) = lookup(&guest, uri.path()) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let content_type = if uri.path().ends_with(".json") {
        "application/json"
    } else if str::from_utf8(&body).is_ok() {
        "text/plain; charset=utf-8"
    } else {
        "application/octet-stream"
    };
    ([(CONTENT_TYPE, content_type)], body).into_response()
}

/// Returns the response body for a path. As on EC2, trailing and repeated slashes are ignored.
fn lookup(guest: &Guest, path: &str) -> Option<Vec<u8>> {
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    match segments.as_slice() {
        [] => Some(EC2_VERSIONS.into()),
        ["nocloud", rest @ ..] => read(nocloud(guest), rest),
        ["openstack"] => Some(OPENSTACK_VERSIONS.into()),
        ["openstack", version, rest @ ..] if is_version(version) => read(openstack(guest), rest),
        // Two of EC2's listings are not derived from the table: a version's root has no slash after
        // `meta-data`, and public keys are listed as `INDEX=NAME`.
        [version] if is_version(version) => {
            if guest.user_data.is_empty() {
                Some("meta-data\n".into())
            } else {
                Some("meta-data\nuser-data\n".into())
            }
        }
        [version, "meta-data", "public-keys"] if is_version(version) => {
            if guest.ssh_keys.is_empty() {
                None
            } else {
                Some("0=hearth".into())
            }
        }
        [version, rest @ ..] if is_version(version) => read(ec2(guest), rest),
        _ => None,
    }
}

/// Whether `text` names an API version: `latest`, `1.0` or a date such as `2009-04-04`.
fn is_version(text: &str) -> bool {
    let digits_as_zeros = text.bytes().map(|b| if b.is_ascii_digit() { b'0' } else { b });
    let is_date = digits_as_zeros.eq(*b"0000-00-00");
    matches!(text, "latest" | "1.0") || is_date
}

/// Returns a file's contents or a directory's listing. In a listing, the names of directories end with a
/// slash.
fn read(mut files: Files, segments: &[&str]) -> Option<Vec<u8>> {
    if let Some(content) = files.remove(&segments.join("/")) {
        return Some(content);
    }
    let directory: String = segments.iter().flat_map(|segment| [*segment, "/"]).collect();
    // An entry is the first segment of a path below the directory, including its slash if it has one.
    let entries: BTreeSet<&str> = files
        .keys()
        .filter_map(|path| path.strip_prefix(&directory))
        .filter_map(|relative_path| relative_path.split_inclusive('/').next())
        .collect();
    if entries.is_empty() {
        return None;
    }
    Some(Vec::from_iter(entries).join("\n").into())
}

/// Builds the NoCloud layout. All four files always exist, because cloud-init requests a missing file ten
/// times.
fn nocloud(guest: &Guest) -> Files {
    let user_data = seed::user_data(guest).unwrap_or_else(|| seed::EMPTY_USER_DATA.into());
    Files::from([
        ("meta-data".into(), seed::meta_data(guest).into()),
        ("user-data".into(), user_data),
        ("vendor-data".into(), Vec::new()),
        ("network-config".into(), seed::network_config(guest).into()),
    ])
}

/// Builds the EC2 layout. `guest` describes the NIC on which the request arrived.
fn ec2(guest: &Guest) -> Files {
    let mac = guest.mac_text();
    let address = guest.address.to_string();
    let (network, prefix) = guest.subnet();
    let nic = format!("network/interfaces/macs/{mac}");
    let mut values = vec![
        ("ami-launch-index".to_owned(), "0".to_owned()),
        ("hostname".to_owned(), guest.hostname.clone()),
        ("instance-id".to_owned(), guest.instance_id()),
        ("local-hostname".to_owned(), guest.hostname.clone()),
        ("local-ipv4".to_owned(), address.clone()),
        ("mac".to_owned(), mac.clone()),
        (format!("{nic}/device-number"), guest.options.index.to_string()),
        (format!("{nic}/local-ipv4s"), address),
        (format!("{nic}/mac"), mac),
        (
            format!("{nic}/subnet-ipv4-cidr-block"),
            format!("{network}/{prefix}"),
        ),
    ];
    if let Some(ipv6) = guest.ipv6 {
        values.extend([
            ("ipv6".to_owned(), ipv6.to_string()),
            (format!("{nic}/ipv6s"), ipv6.to_string()),
            (
                format!("{nic}/subnet-ipv6-cidr-blocks"),
                plasmavmc_core::Subnet6::of(ipv6).to_string(),
            ),
        ]);
    }
    // The VM's other NICs.
    for other in guest.nics.iter().filter(|other| other.mac != guest.mac_text()) {
        let nic = format!("network/interfaces/macs/{}", other.mac);
        values.extend([
            (format!("{nic}/device-number"), other.index.to_string()),
            (format!("{nic}/local-ipv4s"), other.address.addr().to_string()),
            (format!("{nic}/mac"), other.mac.clone()),
            (
                format!("{nic}/subnet-ipv4-cidr-block"),
                other.address.trunc().to_string(),
            ),
        ]);
    }
    if !guest.ssh_keys.is_empty() {
        // All keys are in entry 0, one per line, because many clients read only that entry.
        let keys = guest.ssh_keys.iter().flat_map(|key| [key.trim(), "\n"]);
        values.push(("public-keys/0/openssh-key".to_owned(), keys.collect()));
    }

    let mut files: Files = values
        .into_iter()
        .map(|(path, value)| (format!("meta-data/{path}"), value.into()))
        .collect();
    if let Some(data) = seed::user_data(guest) {
        files.insert("user-data".to_owned(), data);
    }
    files
}

fn openstack(guest: &Guest) -> Files {
    let public_keys: BTreeMap<String, &str> = guest
        .ssh_keys
        .iter()
        .enumerate()
        .map(|(index, key)| (format!("key-{index}"), key.trim()))
        .collect();
    let meta_data = json!({
        "uuid": guest.instance_id(),
        "name": guest.hostname,
        "hostname": guest.hostname,
        "launch_index": 0,
        "public_keys": public_keys,
    });

    // Each NIC is a link with an IPv4 network, and with an IPv6 network if it is dual-stack.
    let mut macs: BTreeMap<u32, String> = guest
        .nics
        .iter()
        .map(|nic| (nic.index, nic.mac.clone()))
        .collect();
    macs.insert(guest.options.index.into(), guest.mac_text());
    let mut links = Vec::new();
    let mut networks = Vec::new();
    for (index, mac) in &macs {
        let link = format!("net{index}");
        links.push(json!({ "id": link, "type": "phy", "ethernet_mac_address": mac }));
        networks.push(json!({ "id": format!("network{index}"), "link": link, "type": "ipv4_dhcp" }));
    }
    for index in guest.nics.iter().filter(|nic| nic.has_ipv6).map(|nic| nic.index) {
        let id = format!("network{index}-ipv6");
        let link = format!("net{index}");
        networks.push(json!({ "id": id, "link": link, "type": "ipv6_dhcpv6-stateful" }));
    }
    let network_data = json!({ "links": links, "networks": networks, "services": [] });

    let mut files = Files::from([
        ("meta_data.json".into(), meta_data.to_string().into()),
        ("network_data.json".into(), network_data.to_string().into()),
        ("vendor_data.json".into(), "{}".into()),
    ]);
    if let Some(data) = seed::user_data(guest) {
        files.insert("user_data".to_owned(), data);
    }
    files
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, to_bytes};
    use axum::http::Request;
    use expect_test::expect;
    use tower::ServiceExt;

    use super::*;
    use crate::net::guest::tests::guest;
    use crate::net::identity;

    fn configured_guest() -> Guest {
        Guest {
            ssh_keys: vec!["ssh-ed25519 AAAA a".to_owned(), "ssh-rsa BBBB b".to_owned()],
            user_data: "#!/bin/sh\n".to_owned(),
            ..guest("vm-1")
        }
    }

    /// Requests `path` from the same router that the agent builds. Returns `None` for a 404.
    async fn fetch(guest: &Guest, path: &str) -> Option<String> {
        let router = router(guest.clone()).merge(identity::router(guest, None));
        let request = Request::get(path).body(Body::empty()).unwrap();
        let response = router.oneshot(request).await.unwrap();
        if response.status() == StatusCode::NOT_FOUND {
            return None;
        }
        assert_eq!(response.status(), StatusCode::OK, "{path}");
        let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
        Some(String::from_utf8(body.into()).unwrap())
    }

    /// Walks the listings as cloud-init's EC2 client does. Returns a line `PATH = CONTENT` for each file,
    /// with `|` for the content's line breaks.
    async fn crawl(guest: &Guest, root: &str) -> String {
        let mut pending = vec![String::new()];
        let mut entries = BTreeSet::new();
        while let Some(path) = pending.pop() {
            let url = format!("{root}{path}");
            let body = fetch(guest, &url).await.expect(&url);
            // Trailing slashes make no difference.
            assert_eq!(fetch(guest, url.trim_end_matches('/')).await.unwrap(), body);
            assert_eq!(fetch(guest, &format!("{url}/")).await.unwrap(), body);
            if !url.ends_with('/') {
                entries.insert(format!("{path} = {}\n", body.replace('\n', "|")));
                continue;
            }
            // The entry `INDEX=NAME` stands for a public key.
            pending.extend(body.lines().map(|entry| match entry.split_once('=') {
                Some((index, _)) => format!("{path}{index}/openssh-key"),
                None => format!("{path}{entry}"),
            }));
        }
        entries.into_iter().collect()
    }

    #[tokio::test]
    async fn every_ec2_version_serves_the_same_tree() {
        let guest = configured_guest();
        let latest = crawl(&guest, "/latest/meta-data/").await;
        expect![[r"
            ami-launch-index = 0
            hostname = web
            instance-id = vm-1
            local-hostname = web
            local-ipv4 = 10.77.0.9
            mac = 02:00:00:00:00:09
            network/interfaces/macs/02:00:00:00:00:09/device-number = 0
            network/interfaces/macs/02:00:00:00:00:09/local-ipv4s = 10.77.0.9
            network/interfaces/macs/02:00:00:00:00:09/mac = 02:00:00:00:00:09
            network/interfaces/macs/02:00:00:00:00:09/subnet-ipv4-cidr-block = 10.77.0.0/16
            public-keys/0/openssh-key = ssh-ed25519 AAAA a|ssh-rsa BBBB b|
        "]]
        .assert_eq(&latest);
        let unlisted_version = "2019-10-01";
        for version in fetch(&guest, "/")
            .await
            .unwrap()
            .lines()
            .chain([unlisted_version])
        {
            assert_eq!(crawl(&guest, &format!("/{version}/meta-data/")).await, latest);
            let user_data = fetch(&guest, &format!("/{version}/user-data")).await;
            assert_eq!(user_data.unwrap(), "#!/bin/sh\n");
        }
        let key = fetch(&guest, "/latest/meta-data/public-keys/0").await;
        assert_eq!(key.unwrap(), "openssh-key");
    }

    #[tokio::test]
    async fn openstack_versions_are_listed_and_served() {
        let guest = configured_guest();
        for version in fetch(&guest, "/openstack").await.unwrap().lines() {
            let tree = crawl(&guest, &format!("/openstack/{version}/")).await;
            assert!(tree.contains("user_data = #!/bin/sh|\n"), "{tree}");
            let text = fetch(&guest, &format!("/openstack/{version}/meta_data.json")).await;
            let meta_data: serde_json::Value = serde_json::from_str(&text.unwrap()).unwrap();
            assert_eq!(meta_data["uuid"], "vm-1");
            assert_eq!(meta_data["hostname"], "web");
            assert_eq!(
                meta_data["public_keys"],
                json!({ "key-0": "ssh-ed25519 AAAA a", "key-1": "ssh-rsa BBBB b" })
            );
        }
    }

    #[tokio::test]
    async fn missing_values_are_neither_listed_nor_served() {
        let guest = guest("vm-1");
        assert!(!crawl(&guest, "/latest/meta-data/").await.contains("public-keys"));
        assert_eq!(fetch(&guest, "/latest").await.unwrap(), "meta-data\n");
        for path in [
            "/latest/user-data",
            "/latest/meta-data/public-keys/",
            "/latest/meta-data/local",
            "/latest/meta-data/hostname/more",
            "/openstack/latest/user_data",
            "/openstack/content/0000",
            "/2009-04/meta-data/",
            "/computeMetadata/v1/",
        ] {
            assert_eq!(fetch(&guest, path).await, None, "{path}");
        }

        // NoCloud is the exception: its four files always exist.
        let seed = crawl(&guest, "/nocloud/").await;
        assert_eq!(seed.lines().count(), 4, "{seed}");
        assert!(seed.contains("user-data = #cloud-config|\n"), "{seed}");
    }
}

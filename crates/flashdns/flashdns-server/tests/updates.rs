//! Tests of dynamic updates with `nsupdate`: the permissions of the key's principal, prerequisites, error
//! codes and record comparison.

use std::{
    io::{Read, Write},
    net::{TcpStream, UdpSocket},
    time::Duration,
};

use crate::common::{Bed, Running, dig_until, installed, nsupdate, skip};
use iam_client::{Node, Role, testing::TestWorld};
use serde_json::{Value, json};

struct World {
    bed: Bed,
    server: Running,
    root: String,
    operator: String,
    viewer: String,
}

/// A key in the format of nsupdate's `-y` option: `ALGORITHM:NAME:SECRET`.
type Signed = String;

impl World {
    async fn new() -> Option<Self> {
        if !installed("nsupdate") {
            skip("nsupdate is not installed (apt install bind9-dnsutils)");
            return None;
        }
        let bed = Bed::new()?;
        bed.ready().await;
        let world = TestWorld::new().unwrap();
        let p = Node::Project(world.project("p").unwrap());
        let token = |name: &str, role, node| {
            let user = world.user(name).unwrap();
            world.bind(user, role, node);
            world.dns_keys_token(user).unwrap()
        };
        let root = token("root", Role::Admin, Node::Root);
        let operator = token("operator", Role::Operator, p);
        let viewer = token("viewer", Role::Viewer, p);
        let mut config = bed.config(bed.data.path().to_owned());
        let seal = bed.pki.folder.path().join("seal.key");
        std::fs::write(&seal, [7; 32]).unwrap();
        config.flashdns.seal_key_file = Some(seal);
        let server = bed.serve_config(&config, Some(world.authorizer())).await;
        dig_until(server.dns, &["hearth.internal", "SOA"], |answer| {
            answer.status == "NOERROR"
        })
        .await;
        Some(Self {
            bed,
            server,
            root,
            operator,
            viewer,
        })
    }

    async fn key(&self, token: &str, name: &str) -> Signed {
        let (status, text) = self
            .server
            .call(
                &self.bed.pki,
                "POST",
                "/v1/keys",
                Some(token),
                Some(json!({"name": name})),
            )
            .await;
        assert_eq!(status, 201, "{text}");
        let made: Value = serde_json::from_str(&text).unwrap();
        format!("hmac-sha256:{name}:{}", made["secret"].as_str().unwrap())
    }

    fn update(&self, key: Option<&str>, over_tcp: bool, lines: &str) -> String {
        nsupdate(self.server.dns, key, over_tcp, lines)
    }

    fn answers(&self, words: &[&str]) -> Vec<String> {
        self.server.dig(words).answer
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nsupdate_changes_what_its_principal_may() {
    let Some(world) = World::new().await else { return };
    let operator = world.key(&world.operator, "operator.").await;
    let root = world.key(&world.root, "root.").await;
    let viewer = world.key(&world.viewer, "viewer.").await;
    let p = |name: &str| format!("{name}.p.hearth.internal.");
    world.bed.publish("vm", &["10.77.0.9"]).await;
    dig_until(world.server.dns, &["vm.default.hearth.internal", "A"], |answer| {
        answer.answer.len() == 1
    })
    .await;
    // The cases run in order. Each has a key, whether to use TCP, a script, and the expected error (empty for
    // success).
    let zone = "zone p.hearth.internal";
    let add = format!("{zone}\nupdate add {} 60 A 192.0.2.1", p("www"));
    let no_alias = format!("{zone}\nupdate add {} 60 CNAME x.", p("www"));
    for (key, over_tcp, script, said) in [
        (Some(&operator), false, add.clone(), ""),
        (
            Some(&operator),
            true,
            format!("{zone}\nupdate add {} 60 A 192.0.2.2", p("www")),
            "",
        ),
        // Without a `zone` line, nsupdate looks up the SOA, and sends the update to the cluster's domain.
        (
            Some(&operator),
            false,
            format!("update add {} 60 TXT \"a b\"", p("txt")),
            "",
        ),
        (Some(&operator), false, no_alias, ""),
        (None, false, add.clone(), "REFUSED"),
        (Some(&viewer), false, add.clone(), "REFUSED"),
        (
            Some(&operator),
            false,
            "update add x.q.hearth.internal. 60 A 192.0.2.1".to_owned(),
            "REFUSED",
        ),
        (
            Some(&operator),
            false,
            "update add x.hearth.internal. 60 A 192.0.2.1".to_owned(),
            "REFUSED",
        ),
        (
            Some(&root),
            false,
            "update add x.hearth.internal. 60 A 192.0.2.1".to_owned(),
            "",
        ),
        (
            Some(&root),
            false,
            "update add 8.0.77.10.in-addr.arpa. 60 PTR x.hearth.internal.".to_owned(),
            "",
        ),
        (
            Some(&root),
            false,
            "update add hearth.internal. 60 DNAME x.example.".to_owned(),
            "REFUSED",
        ),
        (
            Some(&root),
            false,
            "update add *.hearth.internal. 60 DNAME x.example.".to_owned(),
            "REFUSED",
        ),
        (
            Some(&root),
            false,
            "zone example.\nupdate add a.example. 60 A 192.0.2.1".to_owned(),
            "NOTAUTH",
        ),
        (
            Some(&operator),
            false,
            format!("{zone}\nupdate add x.hearth.internal. 60 A 192.0.2.1"),
            "NOTZONE",
        ),
        // Each kind of prerequisite fails once, and then they all pass.
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq nxdomain {}\nupdate add {} 60 A 192.0.2.3",
                p("www"),
                p("www")
            ),
            "YXDOMAIN",
        ),
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq yxdomain {}\nupdate add {} 60 A 192.0.2.3",
                p("none"),
                p("www")
            ),
            "NXDOMAIN",
        ),
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq nxrrset {} A\nupdate add {} 60 A 192.0.2.3",
                p("www"),
                p("www")
            ),
            "YXRRSET",
        ),
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq yxrrset {} MX\nupdate add {} 60 A 192.0.2.3",
                p("www"),
                p("www")
            ),
            "NXRRSET",
        ),
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq yxrrset {} A 192.0.2.1\nupdate add {} 60 A 192.0.2.3",
                p("www"),
                p("www")
            ),
            "NXRRSET",
        ),
        (
            Some(&operator),
            false,
            format!(
                "{zone}\nprereq yxrrset {www} A 192.0.2.2\nprereq yxrrset {www} A 192.0.2.1\nprereq yxdomain {www}\n\
                 prereq nxdomain {new}\nprereq nxrrset {www} MX\nprereq yxrrset {www} A\nupdate add {new} 60 A 192.0.2.9",
                www = p("www"),
                new = p("new")
            ),
            "",
        ),
        // A prerequisite cannot probe another project's names.
        (
            Some(&operator),
            false,
            format!(
                "prereq yxdomain vm.default.hearth.internal.\nupdate add {} 60 A 192.0.2.3",
                p("www")
            ),
            "REFUSED",
        ),
        // A running VM's name counts as in use, although it has no stored records.
        (
            Some(&root),
            false,
            "prereq nxdomain vm.default.hearth.internal.\nupdate add y.hearth.internal. 60 A 192.0.2.3"
                .to_owned(),
            "YXDOMAIN",
        ),
    ] {
        let got = world.update(key.map(String::as_str), over_tcp, &script);
        let fits = if said.is_empty() {
            got.is_empty()
        } else {
            got.contains(said)
        };
        assert!(fits, "{script}\nexpected `{said}`, got `{got}`");
    }
    assert_eq!(
        world.answers(&["www.p.hearth.internal", "A"]),
        [
            "www.p.hearth.internal. 60 IN A 192.0.2.1",
            "www.p.hearth.internal. 60 IN A 192.0.2.2"
        ]
    );
    assert_eq!(world.answers(&["new.p.hearth.internal", "A"]).len(), 1);
    assert_eq!(world.answers(&["8.0.77.10.in-addr.arpa", "PTR"]).len(), 1);
    assert_eq!(world.answers(&["y.hearth.internal", "A"]).len(), 0);

    // Deletions, and a replacement in one message.
    let www = p("www");
    for script in [
        format!("{zone}\nupdate delete {www} A 192.0.2.1"),
        format!("{zone}\nupdate delete {} TXT", p("txt")),
        format!("{zone}\nupdate delete {}", p("new")),
        format!("{zone}\nupdate delete {} A", p("never")),
        format!(
            "{zone}\nupdate delete {www} A\nupdate add {www} 7 A 192.0.2.77\nupdate add {www} 7 AAAA ::1"
        ),
    ] {
        assert_eq!(world.update(Some(&operator), false, &script), "", "{script}");
    }
    assert_eq!(
        world.answers(&["www.p.hearth.internal", "A"]),
        ["www.p.hearth.internal. 7 IN A 192.0.2.77"]
    );
    for name in ["txt", "new"] {
        assert_eq!(world.server.dig(&[&p(name), "TXT"]).status, "NXDOMAIN", "{name}");
    }
    let many: String = (0..120)
        .map(|n| format!("\nupdate add n{n}.{} 60 A 192.0.2.1", p("m")))
        .collect();
    assert_eq!(world.update(Some(&operator), true, &format!("{zone}{many}")), "");
    assert_eq!(world.answers(&["n119.m.p.hearth.internal", "A"]).len(), 1);
    let more = format!("{zone}{many}\nupdate add last.{} 60 A 192.0.2.1", p("m"));
    assert_eq!(world.update(Some(&operator), true, &more), "");
    // A deleted key can no longer make changes.
    let gone = world
        .server
        .call(
            &world.bed.pki,
            "DELETE",
            "/v1/keys/operator.",
            Some(&world.operator),
            None,
        )
        .await;
    assert_eq!(gone.0, 204);
    assert!(!world.update(Some(&operator), false, &add).is_empty());
    let refused = world
        .server
        .metric(&world.bed.pki, "flashdns_updates_total{rcode=\"REFUSED\"}")
        .await;
    assert!(refused >= 6, "{refused}");
    world.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_messages_change_nothing_and_end_nothing() {
    let Some(world) = World::new().await else { return };
    let key = world.key(&world.root, "root.").await;
    assert_eq!(
        world.update(Some(&key), false, "update add a.hearth.internal. 60 A 192.0.2.1"),
        ""
    );
    // Every unsigned update is rejected, whatever its shape.
    let zone = b"\x06hearth\x08internal\0\0\x06\0\x01";
    let header = |counts: [u16; 4]| {
        let mut message = vec![1, 2, 0x28, 0];
        message.extend(counts.iter().flat_map(|count| count.to_be_bytes()));
        message
    };
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.connect(world.server.dns).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut reply = [0; 512];
    for counts in [
        [1, 0, 0, 0],
        [1, 65_535, 0, 0],
        [1, 0, 65_535, 0],
        [0, 0, 0, 0],
        [65_535, 0, 0, 0],
        [1, 0, 0, 65_535],
    ] {
        let message = [header(counts), zone.to_vec()].concat();
        for end in 12..=message.len() {
            socket.send(&message[..end]).unwrap();
            let length = socket.recv(&mut reply).unwrap();
            assert!(length >= 12 && reply[2] & 0xf8 == 0xa8, "{counts:?}");
            assert!(matches!(reply[3] & 0xf, 1 | 5 | 9), "{counts:?} {}", reply[3]);
        }
    }
    // 64 kB over TCP.
    let mut stream = TcpStream::connect(world.server.dns).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let mut large = [header([1, 5000, 0, 0]), zone.to_vec()].concat();
    while large.len() < 65_000 {
        large.extend(b"\xc0\x0c\0\xff\0\xff\0\0\0\0\0\0");
    }
    stream
        .write_all(&u16::try_from(large.len()).unwrap().to_be_bytes())
        .unwrap();
    stream.write_all(&large).unwrap();
    stream.read_exact(&mut reply[..14]).unwrap();
    assert_eq!((reply[4] & 0xf8, reply[5] & 0xf), (0xa8, 5));
    assert_eq!(world.answers(&["a.hearth.internal", "A"]).len(), 1);
    world.server.stop().await;
}

/// On the wire, 8001 and 8033, and 70 and 102, differ only in the bit that separates upper-case from
/// lower-case letters.
#[tokio::test(flavor = "multi_thread")]
async fn names_in_record_data_compare_without_case_and_numbers_exactly() {
    let Some(world) = World::new().await else { return };
    let key = world.key(&world.operator, "operator.").await;
    let name = "app.p.hearth.internal.";
    let update = |lines: &str| {
        let script = format!("zone p.hearth.internal\n{}", lines.replace('@', name));
        world.update(Some(&key), true, &script)
    };
    let records = |rtype: &str| {
        let text = world.server.dig(&[name, rtype, "+short", "+tcp"]).text;
        let mut lines: Vec<String> = text.lines().map(str::to_lowercase).collect();
        lines.sort();
        lines
    };

    let mut services: Vec<String> = (8000..8100)
        .map(|port| format!("0 0 {port} h.example."))
        .collect();
    let adds: Vec<String> = services
        .iter()
        .map(|data| format!("add @ 60 SRV {data}"))
        .collect();
    assert_eq!(update(&adds.join("\n")), "");
    assert_eq!(records("SRV"), services);
    assert_eq!(update("delete @ SRV 0 0 8001 H.Example."), "");
    services.remove(1);
    assert_eq!(records("SRV"), services);

    assert_eq!(update("add @ 60 MX 70 Mail.Example."), "");
    assert_eq!(
        update("prereq yxrrset @ MX 102 Mail.Example."),
        "update failed: NXRRSET"
    );
    assert_eq!(
        update("prereq yxrrset @ MX 70 mail.example.\nprereq yxrrset @ MX 70 MAIL.example."),
        ""
    );
    assert_eq!(
        update("delete @ MX 102 Mail.Example.\nadd @ 60 MX 70 MAIL.EXAMPLE."),
        ""
    );
    assert_eq!(records("MX"), ["70 mail.example."]);

    assert_eq!(
        update("add @ 60 TXT a\nadd @ 60 TXT A\nadd @ 60 KX 1 A.example.\nadd @ 60 KX 1 a.example."),
        ""
    );
    assert_eq!((records("TXT").len(), records("KX").len()), (2, 1));

    // The REST API finds a record regardless of the letter case that an update used.
    let path = "/v1/zones/p.hearth.internal/records";
    let call = async |method: &str, path: &str, body: Option<Value>| {
        world
            .server
            .call(&world.bed.pki, method, path, Some(&world.operator), body)
            .await
            .0
    };
    let again = json!({"name": name, "type": "MX", "data": "70 mail.example."});
    assert_eq!(call("POST", path, Some(again)).await, 409);
    assert_eq!(
        call(
            "DELETE",
            &format!("{path}/{name}/MX?data=102%20mail.example."),
            None
        )
        .await,
        404
    );
    assert_eq!(
        call(
            "DELETE",
            &format!("{path}/{name}/MX?data=70%20mail.example."),
            None
        )
        .await,
        204
    );
    assert_eq!(records("MX"), [""; 0]);
    world.server.stop().await;
}

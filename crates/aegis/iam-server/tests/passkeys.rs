//! Passkey registration and sign-in through the HTML pages, using a software authenticator. Covers both
//! normal use and attacks. Tests with a real browser are in `chromium.rs`.

mod refusals;

use crate::common::browser::{Browser, field, onward};
use crate::common::{Answer, As, PASSWORD, Server, URL, bootstrapped};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The WebAuthn flags "user present" (0x01) and "user verified" (0x04).
const VERIFIED: u8 = 0x05;

/// A software WebAuthn authenticator, in place of a phone or a security key.
pub(crate) struct Device {
    pair: EcdsaKeyPair,
    id: &'static str,
    user: String,
    counter: u32,
}

/// Returns the value of the first HTML attribute called `name` in `page`.
fn attribute(page: &str, name: &str) -> String {
    let (_, rest) = page
        .split_once(&format!("{name}=\""))
        .unwrap_or_else(|| panic!("no {name} in {page}"));
    rest.split('"').next().unwrap().to_owned()
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn sha256(bytes: &[u8]) -> Vec<u8> {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().to_vec()
}

fn client_data(kind: &str, challenge: &str) -> String {
    format!(r#"{{"type":"webauthn.{kind}","challenge":"{challenge}","origin":"{URL}","crossOrigin":false}}"#)
}

impl Device {
    /// Returns the fixed part of the authenticator data: relying party ID hash, flags and signature counter.
    fn head(&self, flags: u8) -> Vec<u8> {
        [
            sha256(b"aegis.test"),
            vec![flags],
            self.counter.to_be_bytes().to_vec(),
        ]
        .concat()
    }

    /// Registers a new passkey for the user who is signed in to `browser`.
    pub(crate) async fn register(server: &Server, browser: &mut Browser, id: &'static str) -> (Self, Answer) {
        let page = browser.get(server, "/account").await;
        let token = field(&page.text, "token").unwrap();
        let begin = [
            ("token", token.as_str()),
            ("act", "begin-passkey"),
            ("password", PASSWORD),
        ];
        let page = browser.submit(server, "/account", &begin).await;
        let device = Self {
            pair: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap(),
            id,
            user: attribute(&page.text, "data-user"),
            counter: 1,
        };
        let made = device
            .make(server, browser, &attribute(&page.text, "data-challenge"))
            .await;
        (device, made)
    }

    /// Submits this device's credential to the account page in response to `challenge`.
    async fn make(&self, server: &Server, browser: &mut Browser, challenge: &str) -> Answer {
        let page = browser.get(server, "/account").await;
        let token = field(&page.text, "token").unwrap();
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        let length = u16::try_from(self.id.len()).unwrap().to_be_bytes();
        let head = self.head(VERIFIED | 0x40); // "attested credential data included"
        // After the header come the AAGUID, the credential ID with its length, and the ES256 public key in
        // COSE format.
        let data = [
            head.as_slice(),
            &[0; 16],
            &length,
            self.id.as_bytes(),
            b"\xa5\x01\x02\x03\x26\x20\x01\x21\x58\x20",
            x,
            b"\x22\x58\x20",
            y,
        ];
        let client = encode(client_data("create", challenge));
        let data = encode(data.concat());
        let fields = [
            ("token", token.as_str()),
            ("act", "add-passkey"),
            ("name", "<laptop>"),
            ("client_data", &client),
            ("device_data", &data),
        ];
        browser.submit(server, "/account", &fields).await
    }

    /// Signs `challenge` and returns the form fields that the sign-in page's script would send.
    fn sign(&mut self, challenge: &str, flags: u8) -> Vec<(&'static str, String)> {
        self.counter += 1;
        let client = client_data("get", challenge);
        let data = self.head(flags);
        let message = [data.clone(), sha256(client.as_bytes())].concat();
        let signature = self.pair.sign(&SystemRandom::new(), &message).unwrap();
        vec![
            ("then", "/account".to_owned()),
            ("id", encode(self.id)),
            ("user", self.user.clone()),
            ("client_data", encode(client)),
            ("device_data", encode(data)),
            ("signature", encode(signature)),
        ]
    }
}

async fn show(server: &Server, browser: &mut Browser, fields: &[(&'static str, String)]) -> Answer {
    let fields: Vec<_> = fields
        .iter()
        .map(|(name, value)| (*name, value.as_str()))
        .collect();
    browser.submit(server, "/passkey", &fields).await
}

async fn challenge(server: &Server) -> String {
    let page = Browser::default().get(server, "/account").await;
    attribute(&page.text, "data-challenge")
}

/// Returns a browser in which user `name` has signed in with a password.
async fn signed_in(server: &Server, name: &str) -> Browser {
    let mut browser = Browser::default();
    let page = browser.get(server, "/account").await;
    browser.sign_in(server, &page, name).await;
    browser
}

#[tokio::test]
async fn a_passkey_signs_its_person_in_until_it_is_removed() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "ada").await;
    let mut browser = signed_in(&server, "ada").await;
    let (mut device, made) = Device::register(&server, &mut browser, "one").await;
    assert!(made.text.contains("&lt;laptop&gt;"), "{}", made.text);
    let mut other = Browser::default();
    let done = show(
        &server,
        &mut other,
        &device.sign(&challenge(&server).await, VERIFIED),
    )
    .await;
    assert_eq!(onward(&done).as_deref(), Some("/account"), "{}", done.text);
    let page = other.get(&server, "/account").await;
    assert!(
        page.text.contains("<strong>ada</strong>") && page.text.contains("used today"),
        "{}",
        page.text
    );
    let trail = server.get("/v1/audit?limit=1", &root).await;
    assert!(trail.text.contains("by passkey"), "{}", trail.text);

    let token = field(&page.text, "token").unwrap();
    let (_, rest) = page.text.split_once("name=\"passkey\" value=\"").unwrap();
    let handle = rest.split('"').next().unwrap();
    let remove = |password| {
        [
            ("token", token.as_str()),
            ("act", "remove-passkey"),
            ("passkey", handle),
            ("password", password),
        ]
    };
    let wrong = other.submit(&server, "/account", &remove("not it at all")).await;
    assert_eq!(wrong.status, 401);
    let gone = other.submit(&server, "/account", &remove(PASSWORD)).await;
    assert!(!gone.text.contains("laptop"), "{}", gone.text);
    let refused = show(
        &server,
        &mut Browser::default(),
        &device.sign(&challenge(&server).await, VERIFIED),
    )
    .await;
    assert_eq!(refused.status, 401, "{}", refused.text);

    // An administrator can remove a user's passkeys, for example when one is lost or was added by an
    // attacker.
    let (mut device, _) = Device::register(&server, &mut browser, "two").await;
    let who = As::Token(root);
    let path = "/v1/users/ada/factor";
    assert_eq!(
        server.send("DELETE", path, &who, "", String::new()).await.status,
        204
    );
    let refused = show(
        &server,
        &mut Browser::default(),
        &device.sign(&challenge(&server).await, VERIFIED),
    )
    .await;
    assert_eq!(refused.status, 401, "{}", refused.text);
}

#[tokio::test]
async fn what_a_thief_has_of_a_passkey_opens_nothing() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "eve").await;
    let mut browser = signed_in(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;
    let fields = device.sign(&challenge(&server).await, VERIFIED);
    assert_eq!(show(&server, &mut Browser::default(), &fields).await.status, 303);
    let again = show(&server, &mut Browser::default(), &fields).await;
    assert_eq!(
        again.status, 401,
        "a signature must be accepted only once: {}",
        again.text
    );
    // A stolen device without its PIN reports "user present" but not "user verified".
    let unverified = device.sign(&challenge(&server).await, 0x01);
    assert_eq!(
        show(&server, &mut Browser::default(), &unverified).await.status,
        401
    );
    // A cloned device has a signature counter that is behind the original's.
    device.counter = 0;
    let copied = device.sign(&challenge(&server).await, VERIFIED);
    assert!(
        show(&server, &mut Browser::default(), &copied)
            .await
            .text
            .contains("cloned")
    );
    device.counter = 100;
    // Neither a made-up challenge nor a registration challenge is valid for signing in.
    let mut eves = signed_in(&server, "eve").await;
    let (eve, _) = Device::register(&server, &mut eves, "two").await;
    let page = eves.get(&server, "/account").await;
    let token = field(&page.text, "token").unwrap();
    let begin = [
        ("token", token.as_str()),
        ("act", "begin-passkey"),
        ("password", PASSWORD),
    ];
    let page = eves.submit(&server, "/account", &begin).await;
    let registration = attribute(&page.text, "data-challenge");
    for challenge in ["AAAA", &registration] {
        let refused = show(
            &server,
            &mut Browser::default(),
            &device.sign(challenge, VERIFIED),
        )
        .await;
        assert_eq!(refused.status, 401, "{challenge}");
    }
    // A registration challenge adds only one passkey.
    for (id, status) in [("three", 200), ("four", 401)] {
        let another = Device {
            pair: EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap(),
            id,
            user: String::new(),
            counter: 1,
        };
        let made = another.make(&server, &mut eves, &registration).await;
        assert_eq!(made.status, status, "{}", made.text);
    }
    // Neither Eve's registration challenge nor a sign-in challenge can add a passkey in root's browser.
    for challenge in [registration, challenge(&server).await] {
        assert_eq!(eve.make(&server, &mut browser, &challenge).await.status, 401);
    }
}

#[tokio::test]
async fn nobodys_passkey_is_taken_for_somebody_else() {
    let (server, root) = bootstrapped().await;
    server.user(&root, "eve").await;
    let mut roots = signed_in(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut roots, "one").await;
    let mut eves = signed_in(&server, "eve").await;
    // Devices choose the credential ID, so Eve can register the same ID as root.
    let (mut eve, made) = Device::register(&server, &mut eves, "one").await;
    assert_eq!(made.status, 200, "{}", made.text);
    let own = show(
        &server,
        &mut Browser::default(),
        &eve.sign(&challenge(&server).await, VERIFIED),
    )
    .await;
    assert_eq!(own.status, 303, "{}", own.text);
    std::mem::swap(&mut eve.user, &mut device.user);
    for device in [&mut eve, &mut device] {
        let fields = device.sign(&challenge(&server).await, VERIFIED);
        let refused = show(&server, &mut Browser::default(), &fields).await;
        assert_eq!(refused.status, 401, "{}", refused.text);
    }
}

#[tokio::test]
async fn after_a_change_of_issuer_a_passkey_works_at_the_old_address_only() {
    let (old, _) = bootstrapped().await;
    let mut browser = signed_in(&old, "root").await;
    let (mut device, _) = Device::register(&old, &mut browser, "one").await;
    let new = old.replica("https://cloud.test:8440").await;
    let now_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    new.aegis.publish_issuer(Some(URL), now_s).await.unwrap();
    for (host, status) in [("cloud.test:8440", 401), ("aegis.test", 303)] {
        let server = new.at(host);
        let fields = device.sign(&challenge(&server).await, VERIFIED);
        let fields: Vec<_> = fields
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        let origin = format!("https://{host}");
        let body = crate::common::browser::form(&fields);
        let page = Browser::default()
            .ask(&server, "POST", "/passkey", Some(&origin), body)
            .await;
        assert_eq!(page.status, status, "{host}: {}", page.text);
    }
}

#[tokio::test]
async fn a_challenge_expires() {
    let (server, _) = bootstrapped().await;
    let mut browser = signed_in(&server, "root").await;
    let (mut device, _) = Device::register(&server, &mut browser, "one").await;
    let now_ms = iam_server::app::now_ms();
    for (end_ms, status) in [(now_ms - 1, 401), (now_ms + 600_000, 303)] {
        let note = format!("{end_ms} sign-in");
        let challenge = crate::common::sealer().seal(b"passkey challenge", note.as_bytes());
        let fields = device.sign(&encode(challenge.unwrap()), VERIFIED);
        assert_eq!(
            show(&server, &mut Browser::default(), &fields).await.status,
            status
        );
    }
}

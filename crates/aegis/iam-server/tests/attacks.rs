//! Lists the classes of attack that Aegis defends against, each with the tests that cover it, and holds the
//! attack tests that fit no other file. `cargo xtask attacks` removes one defence per class and checks that
//! its test then fails.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::common::{As, DOMAIN, PASSWORD, TOKEN, bootstrapped, server};
use axum::body::{Body, to_bytes};
use axum::http::Request;
use hearth_service::tls::PeerIdentity;
use serde_json::{Value, json};
use tower::ServiceExt as _;

struct Group {
    name: &'static str,
    /// Each entry is `FILE FUNCTION`, with the file relative to `crates/aegis`.
    tests: &'static [&'static str],
    /// The part of the attack that no test covers, or an empty string.
    missing: &'static str,
}

const fn group(name: &'static str, tests: &'static [&'static str], missing: &'static str) -> Group {
    Group { name, tests, missing }
}

const GROUPS: [Group; 55] = [
    group(
        "1 tokens with no algorithm or an attacker-chosen one",
        &["iam-authn/tests/negative_tokens.rs algorithms_of_the_callers_choice_are_refused"],
        "",
    ),
    group(
        "2 the public key used as an HMAC secret; keys embedded in a token",
        &[
            "iam-authn/tests/negative_tokens.rs the_public_key_is_no_hmac_secret",
            "iam-authn/tests/negative_tokens.rs a_token_cannot_bring_or_point_to_its_key",
        ],
        "",
    ),
    group(
        "3 token type confusion",
        &[
            "iam-authn/tests/negative_tokens.rs other_types_of_token_are_refused",
            "iam-server/tests/openid.rs algorithms_and_kinds_of_tokens_cannot_be_confused",
        ],
        "",
    ),
    group(
        "4 wrong audiences and issuers; duplicate or mistyped claims",
        &[
            "iam-authn/tests/negative_tokens.rs wrong_claims_are_refused",
            "iam-authn/tests/negative_tokens.rs duplicate_members_are_refused",
        ],
        "",
    ),
    group(
        "5 redirect URIs that almost match a registered one",
        &[
            "iam-authn/src/redirect.rs the_same_text_or_the_same_loopback_address_with_another_port",
            "iam-server/tests/openid.rs browsers_are_sent_nowhere_but_to_registered_addresses",
        ],
        "",
    ),
    group(
        "6 authorization codes without a PKCE verifier, of another client, or replayed",
        &["iam-server/tests/openid.rs a_code_is_good_for_one_program_with_its_proof_once"],
        "",
    ),
    group(
        "7 re-enabling unsupported OAuth features with a parameter",
        &["iam-server/tests/openid.rs what_is_not_offered_is_refused_to_the_program"],
        "",
    ),
    group(
        "8 races on single-use credentials",
        &[
            "iam-server/tests/races.rs what_works_once_does_so_while_the_leader_dies",
            "iam-server/tests/flows.rs many_that_use_one_refresh_token_get_one_successor",
            "iam-server/tests/openid.rs parallel_refreshes_share_one_family_and_a_raced_code_ends_its_own",
        ],
        "",
    ),
    group(
        "9 tokens that outlive a sign-out, a disabled user or a lost group",
        &[
            "iam-client/tests/authorizer.rs disabling_and_unbinding_work_at_once",
            "iam-server/tests/flows.rs disabling_a_user_voids_tokens_and_sessions_at_once",
            "iam-server/tests/openid.rs a_disabled_person_is_signed_out_of_everything_at_once",
        ],
        "",
    ),
    group(
        "10 extending a token's lifetime by token exchange",
        &[
            "iam-server/tests/exchange.rs an_exchanged_token_is_never_more_nor_longer",
            "iam-server/tests/gains.rs a_narrowed_token_is_less_for_ever",
        ],
        "",
    ),
    group(
        "11 request bodies that assert facts which the server must determine",
        &[
            "iam-server/tests/attacks.rs a_condition_is_met_by_no_body_and_passed_over_by_no_search",
            "iam-server/tests/endpoints.rs addresses_and_methods_that_are_not_there_are_our_errors",
        ],
        "",
    ),
    group(
        "12 creating a credential for another project, with more permissions or a longer lifetime",
        &[
            "iam-server/tests/keys.rs an_ordinary_token_makes_no_credential_that_outlives_it",
            "iam-server/tests/keys.rs a_service_accounts_keys_are_made_by_whom_its_secrets_are",
            "iam-server/tests/rights.rs a_secret_of_a_stronger_account_is_refused",
        ],
        "",
    ),
    group(
        "13 using the IDs of other tenants",
        &[
            "iam-server/tests/permissions.rs every_request_needs_exactly_its_permissions",
            "iam-server/tests/endpoints.rs invisible_and_missing_look_the_same",
        ],
        "",
    ),
    group(
        "14 privilege escalation by editing the policy",
        &[
            "iam-server/tests/gains.rs every_way_to_more_is_refused_to_her_and_open_to_root",
            "iam-authz/src/tests/walk.rs a_limited_administrator_gains_nothing",
        ],
        "",
    ),
    group(
        "15 identity headers; invalid credentials treated as anonymous",
        &["iam-client/tests/authorizer.rs a_credential_that_is_wrong_is_never_anonymous"],
        "",
    ),
    group(
        "16 lenient parsing of authorization headers",
        &["iam-client/tests/authorizer.rs a_credential_that_is_wrong_is_never_anonymous"],
        "",
    ),
    group(
        "17 username enumeration",
        &[
            "iam-server/tests/flows.rs guessing_is_slowed_and_tells_nothing",
            "iam-server/tests/attacks.rs an_unknown_name_takes_as_long_as_a_known_one",
        ],
        "",
    ),
    group(
        "18 accounts of other providers that are linked wrongly",
        &[
            "iam-server/tests/federation.rs nobody_is_linked_by_a_name_or_by_another_issuers_sub",
            "iam-server/tests/federation.rs a_job_acts_as_the_account_that_it_is_linked_to",
        ],
        "",
    ),
    group(
        "19 passkey assertions for another origin, user or challenge",
        &[
            "iam-authn/tests/passkeys.rs another_page_host_request_or_an_absent_person_does_not_pass",
            "iam-server/tests/passkeys.rs what_a_thief_has_of_a_passkey_opens_nothing",
            "iam-server/tests/passkeys.rs nobodys_passkey_is_taken_for_somebody_else",
        ],
        "",
    ),
    group(
        "20 brute force, and locking the victim out with it",
        &[
            "iam-server/tests/factor.rs codes_are_not_guessed_however_many_try",
            "iam-server/tests/flows.rs guessing_is_slowed_and_tells_nothing",
            "iam-server/tests/flows.rs guessing_user_codes_is_slowed_down",
        ],
        "each server counts wrong passwords separately",
    ),
    group(
        "21 stale cached decisions; searches that disagree with checks",
        &[
            "iam-server/tests/attacks.rs a_condition_is_met_by_no_body_and_passed_over_by_no_search",
            "iam-authz/src/tests/searches.rs searches_equal_brute_force",
        ],
        "",
    ),
    group(
        "22 resource exhaustion by requests and policies",
        &[
            "iam-server/tests/attacks.rs huge_and_deep_requests_are_refused",
            "iam-authz/src/condition.rs what_could_break_a_policy_is_refused",
            "iam-authz/src/tests/fixed.rs cycles_and_deep_nests_of_groups_are_refused",
        ],
        "",
    ),
    group(
        "23 certificates that are expired, self-issued, or of another CA or domain",
        &[
            "iam-server/tests/processes.rs trust_is_checked",
            "iam-client/tests/authorizer.rs certificates_are_known_by_trust_domain_and_kind",
        ],
        "",
    ),
    group(
        "24 server-side request forgery",
        &[
            "iam-server/tests/federation.rs an_issuer_leads_the_server_nowhere_else",
            "iam-server/tests/openid.rs what_is_not_offered_is_refused_to_the_program",
        ],
        "",
    ),
    group(
        "25 CSRF, session fixation and open redirects at sign-out",
        &[
            "iam-server/tests/endpoints.rs every_form_of_a_page_refuses_other_sites",
            "iam-server/tests/openid.rs nobody_signs_somebody_in_or_agrees_for_them",
            "iam-server/tests/openid.rs a_sign_out_leads_only_to_registered_addresses",
        ],
        "",
    ),
    group(
        "26 bootstrapping twice; restoring old backups",
        &[
            "iam-server/tests/flows.rs the_bootstrap_happens_once_whoever_races",
            "iam-server/tests/races.rs what_works_once_does_so_while_the_leader_dies",
            "iam-server/tests/rotation.rs a_restored_backup_revives_nothing",
        ],
        "",
    ),
    group(
        "27 secrets in the store, the log and responses",
        &[
            "iam-server/tests/rights.rs no_secret_is_in_the_store",
            "iam-server/tests/attacks.rs no_secret_is_in_the_log",
        ],
        "",
    ),
    group(
        "28 a service as a confused deputy",
        &[
            "iam-server/tests/attacks.rs a_service_that_forwards_a_request_acts_as_its_user",
            "iam-server/tests/permissions.rs every_request_needs_exactly_its_permissions",
        ],
        "",
    ),
    group(
        "29 PKCE downgrade",
        &["iam-server/tests/oauth_clients.rs pkce_is_optional_with_a_secret_and_cannot_be_stripped"],
        "",
    ),
    group(
        "30 stolen refresh tokens, used after the grace period",
        &[
            "iam-server/tests/openid.rs refresh_tokens_rotate_and_end_with_what_they_stand_on",
            "iam-server/tests/sign_out.rs revocation_reports_what_stays_valid",
            "iam-server/tests/refresh.rs a_superseded_successor_ends_the_session",
            "iam-server/tests/refresh.rs the_third_late_retry_ends_the_session",
            "iam-server/tests/refresh.rs a_retry_does_not_extend_the_five_minutes",
        ],
        "",
    ),
    group(
        "31 ways around a client's allowed groups or required MFA",
        &[
            "iam-server/tests/oauth_clients.rs allowed_groups_hold_for_every_grant",
            "iam-server/tests/sign_out.rs a_client_that_requires_mfa_gets_no_code_without_it",
        ],
        "",
    ),
    group(
        "32 device codes of other clients; approvals of an unnamed client",
        &["iam-server/tests/oauth_clients.rs a_device_code_gives_its_own_client_tokens_once_and_no_session"],
        "",
    ),
    group(
        "33 scripts of other origins; markup in a form_post response",
        &[
            "iam-server/tests/oauth_clients.rs only_registered_origins_read_responses",
            "iam-server/tests/oauth_clients.rs form_post_carries_the_response_as_text",
        ],
        "",
    ),
    group(
        "34 forged sign-outs; sessions that are kept for the wrong user",
        &[
            "iam-server/tests/sign_out.rs an_id_token_ends_its_session_without_a_cookie",
            "iam-server/tests/sign_out.rs signing_in_again_keeps_the_other_applications_signed_in",
            "iam-server/tests/sign_out.rs clients_are_told_whatever_ends_a_sign_in",
        ],
        "",
    ),
    group(
        "35 a provider's userinfo, email addresses and groups that grant too much",
        &["iam-server/tests/federation.rs a_providers_claims_give_no_more_than_was_configured"],
        "",
    ),
    group(
        "36 applications' permissions that are granted without being held",
        &["iam-server/tests/applications.rs nobody_grants_an_applications_permission_without_holding_it"],
        "",
    ),
    group(
        "37 look-alike usernames",
        &["iam-server/tests/people/users.rs look_alikes_and_forged_text_are_refused"],
        "",
    ),
    group(
        "38 taking over a more privileged user with a link, an email address or a key",
        &["iam-server/tests/people/users.rs a_help_desk_cannot_take_over_an_administrator"],
        "",
    ),
    group(
        "39 diverting links and passwords to another SMTP or LDAP server",
        &["iam-server/tests/people/users.rs only_an_administrator_chooses_where_links_and_passwords_go"],
        "",
    ),
    group(
        "40 recovering an administrator without the operator's key",
        &["iam-server/tests/people/users.rs only_the_operator_recovers_an_administrator"],
        "",
    ),
    group(
        "41 what a deleted user leaves behind",
        &["iam-server/tests/people/users.rs a_deleted_user_leaves_nothing_to_a_successor"],
        "",
    ),
    group(
        "42 a link that is used twice",
        &["iam-server/tests/people/links.rs a_link_works_once_and_ends_the_sessions"],
        "",
    ),
    group(
        "43 expired and invalidated links",
        &["iam-server/tests/people/links.rs forged_expired_and_void_links_all_look_the_same"],
        "",
    ),
    group(
        "44 forged links",
        &["iam-server/tests/people/links.rs forged_expired_and_void_links_all_look_the_same"],
        "",
    ),
    group(
        "45 probing for accounts and flooding mailboxes by forgotten passwords",
        &["iam-server/tests/people/links.rs a_forgotten_password_reveals_no_account_and_floods_no_mailbox"],
        "",
    ),
    group(
        "46 changing the email address in an unattended browser session",
        &["iam-server/tests/people/links.rs invitations_and_new_addresses_go_by_email"],
        "",
    ),
    group(
        "47 signing in without a required second factor",
        &["iam-server/tests/people/mfa.rs the_password_alone_opens_nothing_once_mfa_is_required"],
        "",
    ),
    group(
        "48 enrolling a second factor beside the owner's passkey",
        &["iam-server/tests/people/mfa.rs a_stolen_password_does_not_enrol_beside_a_passkey"],
        "",
    ),
    group(
        "49 another user's keys and sessions on the account page",
        &["iam-server/tests/people/account.rs users_manage_their_own_account_and_no_other"],
        "",
    ),
    group(
        "50 planting an SSH key with a stolen token",
        &["iam-server/tests/people/account.rs a_stolen_token_plants_no_ssh_key_or_address"],
        "",
    ),
    group(
        "51 markup in the organisation's name or logo",
        &["iam-server/tests/people/account.rs every_page_shows_the_organisation_as_text"],
        "",
    ),
    group(
        "52 privilege escalation by a CSV file",
        &["iam-server/tests/people/import.rs a_file_with_a_mistake_or_an_escalation_changes_nothing"],
        "",
    ),
    group(
        "53 privilege escalation by SCIM",
        &["iam-server/tests/people/scim.rs scim_gives_no_more_than_the_rest_api"],
        "",
    ),
    group(
        "54 an empty password at the directory",
        &["iam-server/tests/people/ldap.rs only_the_right_password_of_the_right_entry_signs_in"],
        "",
    ),
    group(
        "55 LDAP filter injection, and entries named like local users",
        &["iam-server/tests/people/ldap.rs only_the_right_password_of_the_right_entry_signs_in"],
        "",
    ),
];

#[test]
fn each_group_has_its_tests_or_says_what_is_missing() {
    let aegis = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    for (number, group) in (1..).zip(&GROUPS) {
        assert!(group.name.starts_with(&format!("{number} ")), "{}", group.name);
        assert!(
            !group.tests.is_empty() || !group.missing.is_empty(),
            "{}",
            group.name
        );
        for test in group.tests {
            let (file, function) = test.split_once(' ').unwrap();
            let text = std::fs::read_to_string(aegis.join(file)).unwrap();
            assert!(
                text.contains(&format!("fn {function}(")),
                "{}: there is no {test}",
                group.name
            );
        }
    }
}

/// Without the dummy password hash, unknown usernames would be rejected a hundred times faster.
#[tokio::test]
async fn an_unknown_name_takes_as_long_as_a_known_one() {
    let (server, _) = bootstrapped().await;
    let time = async |name: &str| {
        let body = json!({"username": name, "password": "wrong wrong"});
        let begun = Instant::now();
        assert_eq!(server.post("/v1/sessions", None, &body).await.status, 401);
        begun.elapsed()
    };
    let mut times = [Vec::new(), Vec::new()];
    // A username is throttled after six failures.
    for _ in 0..5 {
        // Alternate, so that load from other tests affects both measurements equally.
        times[0].push(time("root").await);
        times[1].push(time("nobody-here").await);
    }
    let [known, unknown] = times.map(|mut times| {
        times.sort();
        times[2]
    });
    assert!(
        unknown * 5 > known && known * 5 > unknown,
        "{known:?} and {unknown:?}"
    );
}

#[tokio::test]
async fn huge_and_deep_requests_are_refused() {
    let (server, root) = bootstrapped().await;
    let deep = format!("{}{}", "[".repeat(30_000), "]".repeat(30_000));
    let many: Vec<String> = (0..1001).map(|n| format!("user/u{n}")).collect();
    let wide = json!({"any": (0..2000).map(|_| json!({"mfa_within_s": 1})).collect::<Vec<_>>()});
    for (method, path, body) in [
        ("POST", "/v1/users", deep.clone()),
        ("POST", "/access/v1/evaluation", format!("{{\"context\":{deep}}}")),
        ("PUT", "/v1/groups/many", json!({ "members": many }).to_string()),
        (
            "POST",
            "/v1/bindings",
            json!({"subject": "user/root", "role": "viewer", "on": "root", "condition": wide}).to_string(),
        ),
        (
            "PUT",
            "/v1/groups/long",
            json!({"members": ["x".repeat(70_000)]}).to_string(),
        ),
        (
            "PUT",
            "/v1/groups/padded",
            json!({"members": []}).to_string() + &" ".repeat(1 << 20),
        ),
    ] {
        let begun = Instant::now();
        let who = As::Token(root.clone());
        let answer = server.send(method, path, &who, "application/json", body).await;
        assert!(
            answer.status.is_client_error(),
            "{path}: {} {}",
            answer.status,
            answer.text
        );
        assert!(begun.elapsed() < Duration::from_secs(10), "{path}");
    }
}

#[tokio::test]
async fn a_condition_is_met_by_no_body_and_passed_over_by_no_search() {
    let (server, root) = bootstrapped().await;
    let ada = server.user(&root, "ada").await;
    let grant =
        json!({"subject": "user/ada", "role": "admin", "on": "root", "condition": {"mfa_within_s": 900}});
    let made = server.post("/v1/bindings", Some(&root), &grant).await;
    assert_eq!(made.status, 201, "{}", made.text);
    let claim = json!({"action": "iam.user.create", "on": "root", "given": {"mfa_age_s": 1}});
    assert_eq!(
        server.post("/v1/check", Some(&ada), &claim).await.json()["allowed"],
        false
    );
    let found = server
        .post(
            "/v1/search/who",
            Some(&root),
            &json!({"action": "iam.user.create", "on": "root"}),
        )
        .await
        .text;
    assert!(
        found.contains("user/root") && !found.contains("user/ada"),
        "{found}"
    );
}

/// An in-memory log writer.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn no_secret_is_in_the_log() {
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(move || writer.clone())
        .finish();
    // The subscriber is global, so the output of concurrently running tests is checked too.
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let server = server().await;
    let root = server.first_administrator().await;
    let wrong = "canary wrong password";
    let failed = json!({"username": "root", "password": wrong});
    assert_eq!(server.post("/v1/sessions", None, &failed).await.status, 401);
    let tokens = server.tokens("root").await;
    let refresh = tokens.str("/refresh_token");
    let form = format!("grant_type=refresh_token&refresh_token={refresh}");
    let successor = server.form("/oauth2/token", &form).await.str("/refresh_token");
    assert_eq!(server.token_for_credentials(&successor).await.status, 200);
    // Reuse ends the session, which is logged.
    assert_eq!(server.form("/oauth2/token", &form).await.status, 400);
    let key = server
        .post("/v1/keys", Some(&root), &json!({"name": "ci"}))
        .await
        .str("/secret");
    let device = server
        .form("/oauth2/device_authorization", "client_id=hearth-cli")
        .await;
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    for word in ["a sign-in failed", "a session was revoked", "the policy changed"] {
        assert!(text.contains(word), "an expected log message is missing: {text}");
    }
    let last = |text: String| text.rsplit('.').next().unwrap().to_owned();
    for secret in [
        TOKEN.to_owned(),
        PASSWORD.to_owned(),
        wrong.to_owned(),
        last(root),
        last(tokens.str("/access_token")),
        last(refresh),
        last(successor),
        last(key),
        last(device.str("/device_code")),
        "PRIVATE KEY".to_owned(),
    ] {
        assert!(!text.contains(&secret), "`{secret}` is in the log");
    }
}

/// A request with both a user's token and a service's certificate is authorized as the user.
#[tokio::test]
async fn a_service_that_forwards_a_request_acts_as_its_user() {
    let (server, root) = bootstrapped().await;
    let ada = server.user(&root, "ada").await;
    let ask = async |path: &str, token: &str| {
        let mut request = Request::get(path)
            .header("authorization", format!("Bearer {token}"))
            .body(Body::empty())
            .unwrap();
        // This is the most privileged certificate identity.
        request.extensions_mut().insert(PeerIdentity {
            trust_domain: DOMAIN.to_owned(),
            path: "operator/root".to_owned(),
        });
        let answer = server.router.clone().oneshot(request).await.unwrap();
        let status = answer.status().as_u16();
        let body = to_bytes(answer.into_body(), 1 << 20).await.unwrap();
        (status, serde_json::from_slice::<Value>(&body).unwrap())
    };
    assert_eq!(ask("/v1/whoami", &ada).await.1["subject"], "user/ada");
    assert_eq!(ask("/v1/users", &ada).await.0, 403);
    assert_eq!(
        ask("/v1/users", "nonsense").await.0,
        401,
        "an invalid token must not fall back to the certificate"
    );
}

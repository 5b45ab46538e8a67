//! Browsers that are signed in.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hearth_service::error::{ApiError, ErrorKind};
use hearth_types::{Name, PrincipalId};
use iam_authn::{Secret, SecretKind};
use iam_authz::{Principal, Subject};
use uuid::Uuid;

use crate::app::{Acting, Aegis, Caller, Origin, ShownPasskey, ms, now_ms, random};
use crate::store::Commit;
use crate::store::openid_records::{BrowserRecord, Proof, browser_key, half_browser_key};
use crate::store::records::VERSION;

/// A browser stays signed in for so long.
pub(super) const LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// So long may the second factor take after the password.
const HALF_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// A browser whose cookie was checked.
#[derive(Clone, Debug)]
pub struct Browser {
    pub(super) handle: String,
    pub(in crate::app) principal: PrincipalId,
    pub(in crate::app) epoch: u64,
    pub(super) proof: Proof,
    name: Name,
    cookie: Secret,
}

impl Browser {
    /// Its record's key ends with it; not secret.
    pub(in crate::app) fn handle(&self) -> &str {
        &self.handle
    }

    /// Who is signed in.
    #[must_use]
    pub const fn name(&self) -> &Name {
        &self.name
    }

    /// The value of its cookie.
    #[must_use]
    pub fn cookie(&self) -> String {
        self.cookie.reveal()
    }

    /// Whose it is.
    #[must_use]
    pub const fn principal(&self) -> PrincipalId {
        self.principal
    }

    /// When its person showed a second factor, in seconds since 1970.
    pub(in crate::app) fn mfa_at(&self) -> Option<u64> {
        let has_shown = self.proof.methods.iter().any(|method| method == "mfa");
        has_shown.then_some(self.proof.at_s)
    }

    /// When its person signed in, in seconds since 1970.
    pub(in crate::app) const fn auth_at(&self) -> u64 {
        self.proof.at_s
    }

    /// Its person, for the audit trail.
    pub(in crate::app) fn acting(&self, caller: &Caller) -> Acting {
        Acting {
            credential: "browser".to_owned(),
            ..Acting::principal(&Subject::User(self.principal), self.name.as_str(), caller)
        }
    }

    fn first_method(&self) -> &str {
        self.proof.methods.first().map_or("pwd", String::as_str)
    }

    /// How its person has signed in after a second factor, for the audit trail.
    fn and_by(&self, second: &str) -> String {
        let first = if self.first_method() == "pwd" {
            "password"
        } else {
            "another provider"
        };
        format!("by {first} and {second}")
    }

    fn key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, self.cookie.reveal().as_bytes())
    }

    /// Proves that a form was made for this browser and for exactly this content: no other site can know it, and no
    /// other request can be slipped under it.
    #[must_use]
    pub fn form_token(&self, page: &str, content: &str) -> String {
        let tag = hmac::sign(&self.key(), format!("{page}\n{content}").as_bytes());
        URL_SAFE_NO_PAD.encode(tag)
    }

    /// Whether it is that proof.
    #[must_use]
    pub fn made_form(&self, page: &str, content: &str, token: &str) -> bool {
        let tag = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
        hmac::verify(&self.key(), format!("{page}\n{content}").as_bytes(), &tag).is_ok()
    }
}

/// How far a person has come with the password.
#[derive(Clone, Debug)]
pub enum SignedIn {
    /// All the way.
    Wholly(Browser),
    /// A second factor is missing. The cookie is good for showing it and for nothing else.
    Half(Browser),
}

/// A browser with a new cookie, and the commit with its record.
fn new_browser(
    principal: PrincipalId,
    person: &Principal,
    methods: Vec<String>,
    commit: Commit,
    origin: Origin,
    (key, lifetime): (fn(&str) -> String, Duration),
) -> Result<(Browser, Commit), ApiError> {
    let handle = Uuid::now_v7().to_string();
    let cookie = Secret::new(SecretKind::Browser, &handle, &random()?);
    let now = now_ms();
    let proof = Proof {
        at_s: now / 1000,
        methods,
    };
    let record = BrowserRecord {
        v: VERSION,
        cookie: cookie.hash(),
        principal,
        epoch: person.epoch,
        proof: proof.clone(),
        address: origin.address.to_string(),
        end_ms: now + ms(lifetime),
    };
    let key = key(&handle);
    let browser = Browser {
        handle,
        principal,
        epoch: person.epoch,
        proof,
        name: person.name.clone(),
        cookie,
    };
    Ok((browser, commit.guard(&key, 0).put(&key, &record)))
}

impl Aegis {
    /// The browser that holds this cookie, if it is signed in.
    ///
    /// # Errors
    /// When the store does not answer, or the rights are too old to say.
    pub async fn browser(&self, cookie: &str) -> Result<Option<Browser>, ApiError> {
        self.browser_at(cookie, browser_key).await
    }

    async fn browser_at(&self, cookie: &str, key: fn(&str) -> String) -> Result<Option<Browser>, ApiError> {
        let Ok(cookie) = Secret::parse(SecretKind::Browser, cookie) else {
            return Ok(None);
        };
        let Some(stored) = self.store().get(&key(cookie.handle())).await? else {
            return Ok(None);
        };
        let record: BrowserRecord = stored.read()?;
        if !record.cookie.matches(&cookie.hash()) || now_ms() >= record.end_ms {
            return Ok(None);
        }
        let person = self.current(record.principal, record.epoch)?;
        Ok(person.map(|person| Browser {
            handle: cookie.handle().to_owned(),
            principal: record.principal,
            epoch: record.epoch,
            proof: record.proof,
            name: person.name,
            cookie,
        }))
    }

    /// Signs a browser in. It gets a cookie of its own whatever it had before, which ends: nobody can prepare one for
    /// somebody else.
    ///
    /// # Errors
    /// 401, or 429 after too many failures from the same address.
    pub async fn sign_in_browser(
        &self,
        username: &str,
        password: &str,
        before: Option<&Browser>,
        caller: &Caller,
    ) -> Result<SignedIn, ApiError> {
        let (principal, person) = self.verify_password(username, password, caller.origin).await?;
        self.after_first_factor(principal, &person, ("pwd", "by password"), before, caller)
            .await
    }

    /// Goes on with a person who has shown one factor: as `amr` names it, and as the audit trail does.
    pub(in crate::app) async fn after_first_factor(
        &self,
        principal: PrincipalId,
        person: &Principal,
        (method, how): (&str, &str),
        before: Option<&Browser>,
        caller: &Caller,
    ) -> Result<SignedIn, ApiError> {
        let origin = caller.origin;
        let commit = match before {
            Some(before) => Commit::default().delete(browser_key(&before.handle)),
            None => Commit::default(),
        };
        let methods = vec![method.to_owned()];
        if self.has_factor(principal).await? {
            let key = half_browser_key;
            let (half, commit) =
                new_browser(principal, person, methods, commit, origin, (key, HALF_LIFETIME))?;
            self.store().commit(commit).await?;
            return Ok(SignedIn::Half(half));
        }
        let key = browser_key;
        let (browser, commit) = new_browser(principal, person, methods, commit, origin, (key, LIFETIME))?;
        let target = format!("browser/{}", browser.handle);
        let commit = commit.audit(&browser.acting(caller), "browser.sign-in", &target, how);
        self.commit(commit).await?;
        Ok(SignedIn::Wholly(browser))
    }

    /// Signs a browser in whose person has shown the password before, and shows a second factor now.
    ///
    /// # Errors
    /// 401 for a wrong code or when the password was shown too long ago, 429 after too many wrong codes.
    pub async fn show_factor(&self, cookie: &str, code: &str, caller: &Caller) -> Result<Browser, ApiError> {
        let half = self.browser_at(cookie, half_browser_key).await?.ok_or_else(|| {
            ApiError::new(
                ErrorKind::FailedPrecondition,
                "the sign-in has expired; sign in again",
            )
        })?;
        self.check_factor(half.principal, code).await?;
        let person = self.current(half.principal, half.epoch)?;
        let person = person.ok_or_else(|| ApiError::new(ErrorKind::FailedPrecondition, "sign in again"))?;
        let methods = [half.first_method(), "otp", "mfa"].map(str::to_owned).to_vec();
        let commit = Commit::default().delete(half_browser_key(&half.handle));
        let key = browser_key;
        let (browser, commit) = new_browser(
            half.principal,
            &person,
            methods,
            commit,
            caller.origin,
            (key, LIFETIME),
        )?;
        let target = format!("browser/{}", browser.handle);
        let how = half.and_by("code");
        let commit = commit.audit(&browser.acting(caller), "browser.sign-in", &target, &how);
        self.commit(commit).await?;
        Ok(browser)
    }

    /// Signs a browser in with a passkey: alone, or after the password when `half` is the cookie of that. The device has
    /// checked who is there, so it is two factors either way.
    ///
    /// # Errors
    /// 401 for a passkey that is not accepted, 429 after too many of them from the same address.
    pub async fn show_passkey(
        &self,
        shown: &ShownPasskey<'_>,
        half: Option<&str>,
        before: Option<&Browser>,
        caller: &Caller,
    ) -> Result<Browser, ApiError> {
        let half = match half {
            Some(cookie) => self.browser_at(cookie, half_browser_key).await?,
            None => None,
        };
        let (principal, mut commit) = self.check_passkey(shown, caller).await?;
        let epoch = self
            .authorizer()
            .snapshot()
            .world()
            .principal(principal)
            .map(|one| one.epoch);
        let person = self
            .current(principal, epoch.unwrap_or_default())?
            .ok_or_else(|| ApiError::new(ErrorKind::Unauthenticated, "this passkey's account is disabled"))?;
        let (mut methods, mut how) = (vec!["pop", "mfa"], "by passkey".to_owned());
        if let Some(half) = &half {
            commit = commit.delete(half_browser_key(&half.handle));
            if half.principal == principal {
                methods.insert(0, half.first_method());
                how = half.and_by("passkey");
            }
        }
        if let Some(before) = before {
            commit = commit.delete(browser_key(&before.handle));
        }
        let methods = methods.into_iter().map(str::to_owned).collect();
        let place: (fn(&str) -> String, Duration) = (browser_key, LIFETIME);
        let (browser, commit) = new_browser(principal, &person, methods, commit, caller.origin, place)?;
        let target = format!("browser/{}", browser.handle);
        self.commit(commit.audit(&browser.acting(caller), "browser.sign-in", &target, &how))
            .await?;
        self.inner.metrics.sign_in(true);
        Ok(browser)
    }

    /// Signs a browser out. Programs' chains of tokens that were begun in it end too, but for the offline ones.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn sign_out_browser(&self, browser: &Browser, caller: &Caller) -> Result<(), ApiError> {
        let by = browser.acting(caller);
        let target = format!("browser/{}", browser.handle);
        let commit = Commit::default().delete(browser_key(&browser.handle)).audit(
            &by,
            "browser.sign-out",
            &target,
            "",
        );
        self.commit(commit).await?;
        Ok(())
    }
}

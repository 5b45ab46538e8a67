//! The cluster's sign-in settings: the organisation's name and logo, whether all users need a second factor,
//! session lifetimes, default groups and self-registration.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use feature_tables::tables::aegis::SIGN_IN_SETTINGS;
use hearth_service::error::{ApiError, ErrorKind};
use iam_authn::SecretHash;
use iam_client::records::{SIGN_IN_SETTINGS_KEY, SignInSettingsRecord, VERSION};
use iam_client::wire::settings::{SignInSettings, SignInSettingsUpdate};
use iam_client::{OpContext, Snapshot};

use super::lifetimes::{SessionLifetimes, apply_lifetimes, check_lifetimes};
use crate::aegis::Aegis;
use crate::errors::invalid;
use crate::mutate::{Plan, WithRevision};
use crate::policy::checks::require_administrator;
use crate::policy::provision::clean_text;
use crate::store::user_records::{LOGO_KEY, LogoRecord};
use crate::store::{Commit, StoreError};
use crate::users::default_groups::{default_groups, resolve_default_groups};

/// Maximum size of the logo.
pub const MAX_LOGO_BYTES: usize = 128 << 10;

/// The organisation's name and logo, as shown on the sign-in pages.
#[derive(Clone, Debug)]
pub struct Branding {
    /// The organisation's name, or `Hearth` if none is set.
    pub name: String,
    /// The hash of the logo, if there is one.
    pub logo_hash: Option<String>,
}

/// A callback that edits the settings. It is called again after a concurrent change.
type SettingsEdit<'a> = &'a (dyn Fn(&Snapshot, &mut SignInSettingsRecord) -> Result<(), ApiError> + Sync);

/// Applies the settings for sessions and new users. The previous release would drop them, so they can change
/// only once the upgrade is finalized.
fn apply_account_settings(
    context: &OpContext,
    snapshot: &Snapshot,
    update: &SignInSettingsUpdate,
    settings: &mut SignInSettingsRecord,
) -> Result<(), ApiError> {
    let old = settings.clone();
    check_lifetimes(update)?;
    apply_lifetimes(update, settings);
    settings.remember_me = update.remember_me.unwrap_or(settings.remember_me);
    if let Some(names) = &update.default_groups {
        settings.default_groups = resolve_default_groups(context, snapshot, names)?;
    }
    settings.self_registration = update.self_registration.unwrap_or(settings.self_registration);

    let enables_registration = settings.self_registration && !old.self_registration;
    if enables_registration && !settings.sends_email {
        let message = "self-registration needs an SMTP server to verify addresses";
        return Err(
            ApiError::new(ErrorKind::FailedPrecondition, message).hint("set one with `hearth iam smtp set`")
        );
    }
    if *settings != old {
        SIGN_IN_SETTINGS
            .require(snapshot.feature_level())
            .map_err(|error| ApiError::new(ErrorKind::FailedPrecondition, error.to_string()))?;
    }
    Ok(())
}

fn image_type(image: &[u8]) -> Option<&'static str> {
    match image {
        [0x89, b'P', b'N', b'G', ..] => Some("image/png"),
        [0xff, 0xd8, 0xff, ..] => Some("image/jpeg"),
        [b'G', b'I', b'F', b'8', ..] => Some("image/gif"),
        [b'R', b'I', b'F', b'F', _, _, _, _, b'W', b'E', b'B', b'P', ..] => Some("image/webp"),
        _ => {
            let text = String::from_utf8_lossy(image);
            let is_svg = text.contains("<svg")
                && text.contains("http://www.w3.org/2000/svg")
                && !text.contains("<html");
            is_svg.then_some("image/svg+xml")
        }
    }
}

impl Aegis {
    /// Returns the organisation's name and logo hash.
    #[must_use]
    pub fn branding(&self) -> Branding {
        let settings = self.authorizer().snapshot().sign_in_settings().clone();
        Branding {
            name: settings.organisation_name.unwrap_or_else(|| "Hearth".to_owned()),
            logo_hash: settings.logo_hash,
        }
    }

    /// Whether an SMTP server is configured.
    #[must_use]
    pub fn sends_email(&self) -> bool {
        self.authorizer().snapshot().sign_in_settings().sends_email
    }

    /// Gets the sign-in settings.
    #[must_use]
    pub fn sign_in_settings(&self) -> SignInSettings {
        let snapshot = self.authorizer().snapshot();
        let record = snapshot.sign_in_settings().clone();
        let lifetimes = SessionLifetimes::of(&record);
        let group_names = default_groups(&snapshot).filter_map(|id| snapshot.name_of(id));
        let mut view = SignInSettings::default();
        view.organisation_name = record.organisation_name;
        view.has_logo = record.logo_hash.is_some();
        view.require_mfa = record.require_mfa;
        view.session_lifetime_s = lifetimes.browser_s;
        view.session_idle_timeout_s = lifetimes.browser_idle_s;
        view.remember_me = lifetimes.offers_remember_me;
        view.remember_me_lifetime_s = lifetimes.remembered_s;
        view.cli_session_lifetime_s = lifetimes.cli_s;
        view.cli_session_idle_timeout_s = lifetimes.cli_idle_s;
        view.default_groups = group_names.map(str::to_owned).collect();
        view.self_registration = record.self_registration;
        view
    }

    /// Edits the sign-in settings, in one transaction with `commit`. `action` and `detail` go into the audit
    /// log.
    pub(crate) async fn change_settings(
        &self,
        context: &OpContext,
        commit: Commit,
        action: &'static str,
        detail: &str,
        edit: SettingsEdit<'_>,
    ) -> Result<WithRevision<()>, ApiError> {
        self.mutate(context, |snapshot| {
            require_administrator(context, snapshot)?;
            let old = snapshot.sign_in_settings();
            // A newer release wrote the record. Rewriting it would drop the fields that this release does not
            // know.
            if old.v > VERSION {
                return Err(StoreError::Record(SIGN_IN_SETTINGS_KEY.to_owned()).into());
            }
            let mut new = old.clone();
            new.v = VERSION;
            edit(snapshot, &mut new)?;
            Ok(Plan {
                value: (),
                commit: commit
                    .clone()
                    .replace(SIGN_IN_SETTINGS_KEY.to_owned(), Some(old), Some(&new)),
                action,
                target: "root".to_owned(),
                detail: detail.to_owned(),
            })
        })
        .await
    }

    /// Updates the sign-in settings.
    pub async fn update_sign_in_settings(
        &self,
        context: &OpContext,
        update: &SignInSettingsUpdate,
    ) -> Result<WithRevision<SignInSettings>, ApiError> {
        let name = clean_text("organisation's name", update.organisation_name.as_deref())?;
        let edit = |snapshot: &Snapshot, settings: &mut SignInSettingsRecord| {
            // An empty name in the update is cleaned to `None`, which removes the stored name.
            if update.organisation_name.is_some() {
                settings.organisation_name.clone_from(&name);
            }
            settings.require_mfa = update.require_mfa.unwrap_or(settings.require_mfa);
            apply_account_settings(context, snapshot, update, settings)
        };
        let changed = self
            .change_settings(context, Commit::default(), "settings.update", "", &edit)
            .await?;
        Ok(WithRevision {
            value: self.sign_in_settings(),
            revision: changed.revision,
        })
    }

    /// Sets the logo, or removes it.
    ///
    /// # Errors
    /// 400 if the data is not a supported image.
    pub async fn set_logo(
        &self,
        context: &OpContext,
        image: Option<&[u8]>,
    ) -> Result<WithRevision<()>, ApiError> {
        require_administrator(context, &self.authorizer().snapshot())?;
        let mut record = None;
        if let Some(image) = image {
            let content_type = image_type(image)
                .ok_or_else(|| invalid("the logo must be a PNG, JPEG, GIF, WebP or SVG image"))?;
            record = Some(LogoRecord {
                v: VERSION,
                content_type: content_type.to_owned(),
                image: STANDARD.encode(image),
            });
        }
        let hash = record
            .as_ref()
            .map(|record| SecretHash::of(&record.image).as_str().to_owned());
        // This stores the record, or deletes it if there is none. No old value is passed for the audit log.
        let commit = Commit::default().replace(LOGO_KEY.to_owned(), None, record.as_ref());
        self.change_settings(
            context,
            commit,
            "settings.update",
            "logo",
            &|_snapshot, settings| {
                settings.logo_hash.clone_from(&hash);
                Ok(())
            },
        )
        .await
    }

    /// Returns the logo's media type and bytes.
    ///
    /// # Errors
    /// 404 if no logo is set.
    pub async fn logo(&self) -> Result<(String, Vec<u8>), ApiError> {
        let stored = self.store().get(LOGO_KEY).await?;
        let record: LogoRecord = stored
            .ok_or_else(|| ApiError::new(ErrorKind::NotFound, "no logo is set"))?
            .read()?;
        let image = STANDARD
            .decode(record.image)
            .map_err(|_| StoreError::Record(LOGO_KEY.to_owned()))?;
        Ok((record.content_type, image))
    }
}

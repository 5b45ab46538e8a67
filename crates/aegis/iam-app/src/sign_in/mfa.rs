//! Decides which users must use multi-factor authentication.

use hearth_types::PrincipalId;
use iam_authz::Subject;

use crate::aegis::Aegis;

impl Aegis {
    /// Whether the cluster, one of the user's groups or the user's own profile requires a second factor.
    #[must_use]
    pub fn requires_mfa(&self, user: PrincipalId) -> bool {
        let snapshot = self.authorizer().snapshot();
        let subjects = snapshot.world().subjects_of(&Subject::User(user));
        let mut profiles = subjects
            .iter()
            .flatten()
            .filter_map(|subject| snapshot.profile(subject.id()?));
        snapshot.sign_in_settings().require_mfa || profiles.any(|profile| profile.require_mfa)
    }
}

//! User codes for the OAuth device authorization flow (RFC 8628).

/// Lifetime of a device authorization request, in seconds.
pub const LIFETIME_S: u64 = 600;
/// Minimum interval between a device's polls, in seconds.
pub const POLL_INTERVAL_S: u64 = 2;
/// Only consonants, so that codes spell no words and have no easily confused characters (RFC 8628 section
/// 6.1).
const ALPHABET: &[u8; 20] = b"BCDFGHJKLMNPQRSTVWXZ";
const CODE_LENGTH: usize = 8;

/// Formats fresh random bytes as a user code such as `BCDF-GHJK`. A code has only 34 bits of entropy, so it
/// relies on a short lifetime and a limit on attempts.
#[must_use]
pub fn user_code(random: &[u8; CODE_LENGTH]) -> String {
    let mut code = String::with_capacity(CODE_LENGTH + 1);
    for (index, byte) in random.iter().enumerate() {
        if index == CODE_LENGTH / 2 {
            code.push('-');
        }
        // 256 is not a multiple of 20, but the modulo bias costs only a fraction of a bit.
        let letter = ALPHABET
            .get(usize::from(*byte) % ALPHABET.len())
            .copied()
            .unwrap_or(b'B');
        code.push(char::from(letter));
    }
    code
}

/// Converts user input to the format of [`user_code`], ignoring case, whitespace and hyphens. Returns `None`
/// if it is not a valid code.
#[must_use]
pub fn normalise(input: &str) -> Option<String> {
    let letters: Vec<char> = input
        .chars()
        .filter(|c| !c.is_whitespace() && *c != '-')
        .map(|c| c.to_ascii_uppercase())
        .take(CODE_LENGTH + 1)
        .collect();
    let valid = letters.len() == CODE_LENGTH
        && letters
            .iter()
            .all(|c| u8::try_from(*c).is_ok_and(|byte| ALPHABET.contains(&byte)));
    if !valid {
        return None;
    }
    let mut code = String::from_iter(letters);
    code.insert(CODE_LENGTH / 2, '-');
    Some(code)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn normalise_ignores_case_and_separators(random in any::<[u8; 8]>()) {
            let code = user_code(&random);
            prop_assert_eq!(code.len(), 9);
            let careless = format!(" {}", code.to_lowercase().replace('-', " "));
            prop_assert_eq!(normalise(&careless), Some(code));
        }

        #[test]
        fn never_panics(text in "\\PC*") {
            if let Some(code) = normalise(&text) {
                prop_assert_eq!(normalise(&code), Some(code.clone()));
            }
        }
    }

    #[test]
    fn rejects_invalid_codes() {
        for bad in ["", "BCDF", "BCDF-GHJA", "BCDF-GHJKL", "ÄCDF-GHJK"] {
            assert_eq!(normalise(bad), None, "{bad}");
        }
    }
}

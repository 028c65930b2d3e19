//! Reads the secrets for webhooks, and signs calls as Standard Webhooks specifies.

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::hmac;

use super::webhooks::{AllowedWebhooks, find_receiver};

/// It has no flag, because other processes could read that.
const VARIABLE: &str = "MOSEC_WEBHOOK_SECRET";
/// Libraries disagree on whether a secret without this prefix is Base64 or plain text.
const PREFIX: &str = "whsec_";
const MIN_BYTES: usize = 24;

/// Each secret, with its receiver unless it is for all.
#[derive(Default)]
pub(crate) struct WebhookSecrets(Vec<(Option<AllowedWebhooks>, hmac::Key)>);

impl WebhookSecrets {
    pub(crate) fn from_env(allowed: &[AllowedWebhooks]) -> anyhow::Result<Self> {
        match std::env::var_os(VARIABLE).filter(|_| allowed.iter().any(|list| !list.is_empty())) {
            Some(text) => Self::parse(&text.to_string_lossy(), allowed),
            None => Ok(Self::default()),
        }
    }

    /// Parses entries of the form `[URL=]SECRET`. Errors never repeat them.
    fn parse(text: &str, allowed: &[AllowedWebhooks]) -> anyhow::Result<Self> {
        let parse_entry =
            |entry: &str| {
                let decoded = entry.rsplit_once(PREFIX).and_then(|(url, secret)| {
                    Some((url, STANDARD_NO_PAD.decode(secret.trim_end_matches('=')).ok()?))
                });
                let (url, secret) = decoded.filter(|(_, secret)| secret.len() >= MIN_BYTES).with_context(|| {
                format!(
                    "expected {PREFIX} and at least {MIN_BYTES} bytes in Base64: create a secret with \
                     `echo {PREFIX}$(openssl rand -base64 32)`"
                )
            })?;
                let receiver = url
                    .strip_suffix('=')
                    .filter(|url| find_receiver(allowed, url).is_some());
                let receiver = receiver.and_then(|url| url.parse().ok());
                ensure!(
                    url.is_empty() || receiver.is_some(),
                    "expected only the secret, or URL=SECRET with a URL that --webhooks allows"
                );
                Ok((receiver, hmac::Key::new(hmac::HMAC_SHA256, &secret)))
            };
        let entries = text
            .trim_start_matches('\u{feff}')
            .split(',')
            .flat_map(str::split_whitespace);
        let secrets = (1..).zip(entries).map(|(number, entry)| {
            parse_entry(entry).map_err(|error| anyhow!("entry {number} of {VARIABLE} is invalid: {error}"))
        });
        secrets.collect::<Result<_, _>>().map(Self)
    }

    /// Returns the header with a signature for each secret of this URL, or `None` if it has none.
    pub(crate) fn sign(&self, url: &str, content: &str) -> Option<String> {
        let own = self
            .0
            .iter()
            .filter(|(receiver, _)| receiver.is_none() || find_receiver(receiver.as_slice(), url).is_some());
        let signatures =
            own.map(|(_, key)| format!("v1,{}", STANDARD.encode(hmac::sign(key, content.as_bytes()))));
        Some(Vec::from_iter(signatures).join(" ")).filter(|header| !header.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> anyhow::Result<WebhookSecrets> {
        WebhookSecrets::parse(text, &["https://a.example,https://b.example".parse().unwrap()])
    }

    fn secret(bytes: &[u8]) -> String {
        format!("whsec_{}", STANDARD.encode(bytes))
    }

    #[test]
    fn a_receiver_gets_the_signatures_of_its_secrets() {
        // From Python's `hmac.digest`.
        let common = "v1,dncRNWreEdfOJJbIWr7FrcPYMNVN/PecbOej6ixc+OY=";
        let own = "v1,h1wjoWfO31dFxFiiDi6getV3RnlOtWYlM/QsBCF1kBc=";
        let for_b = format!("https://b.example/hooks={}", secret(&[b'b'; 32]));
        let secrets = parse(&format!("{}, {for_b}", secret(&[b'a'; 32]))).unwrap();
        let sign = |url| secrets.sign(url, "id.1.{}").unwrap();
        assert_eq!(sign("https://a.example/hooks"), common);
        assert_eq!(sign("https://b.example/hooks/1?a=b"), format!("{common} {own}"));
        assert_eq!(parse(&for_b).unwrap().sign("https://a.example", ""), None);
    }

    #[test]
    fn errors_have_a_position_but_no_secret() {
        let good = secret(&[b'a'; 32]);
        for (bad, expected) in [
            (secret(&[b'a'; 23]), "at least 24 bytes"),
            (good.replace(PREFIX, ""), "expected whsec_"),
            (format!("{good}!"), "Base64"),
            (format!("https://c.example={good}"), "--webhooks allows"),
        ] {
            let error = format!("{:#}", parse(&format!("{good},{bad}")).err().unwrap());
            assert!(
                error.starts_with("entry 2 of") && error.contains(expected),
                "{error}"
            );
            assert!(!error.contains("YWFh"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn padding_and_line_breaks_do_not_matter(bytes in prop::collection::vec(any::<u8>(), 24..=64)) {
            let sign = |text: &str| parse(text).unwrap().sign("https://a.example", "x").unwrap();
            let saved = format!("\u{feff}{}\r\n", secret(&bytes).trim_end_matches('='));
            prop_assert_eq!(sign(&saved), sign(&secret(&bytes)));
        }
    }
}

//! Secret values, which never appear in `config show`, errors or the log.

use toml::de::DeValue;

use super::ConfigValue;

/// The text that `config show` prints in place of a secret.
pub(super) const MASK: &str = "***";
/// The parts of instructions that stand where a secret belongs: the command that creates one, if no
/// shell has run it, and the hint of `packaging/compose.yaml`.
const INSTRUCTIONS: [&str; 2] = ["openssl rand", "random characters"];

/// A secret, or a reference to one: `file:PATH` or `env:NAME`. A reference is resolved on use.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

model::opaque_debug!(Secret);

impl Secret {
    /// Wraps the configured text.
    pub fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// Returns `true` if the text is a reference, which is safe to print.
    pub fn is_reference(text: &str) -> bool {
        text.starts_with("file:") || text.starts_with("env:")
    }

    /// Returns the secret, or `None` if it is not configured. Trailing line breaks of a file are
    /// removed.
    ///
    /// # Errors
    ///
    /// Returns a message without the secret if the reference cannot be resolved or is empty.
    pub fn read(&self) -> Result<Option<Vec<u8>>, String> {
        let bytes = if let Some(path) = self.0.strip_prefix("file:") {
            let mut bytes =
                std::fs::read(path).map_err(|error| format!("failed to read {path}: {error}"))?;
            while matches!(bytes.last(), Some(b'\n' | b'\r')) {
                bytes.pop();
            }
            bytes
        } else if let Some(name) = self.0.strip_prefix("env:") {
            let value = std::env::var(name)
                .map_err(|_| format!("environment variable {name} is not set"))?;
            value.into_bytes()
        } else {
            return Ok((!self.0.is_empty()).then(|| self.0.clone().into_bytes()));
        };
        if bytes.is_empty() { Err("the secret is empty".to_owned()) } else { Ok(Some(bytes)) }
    }

    /// Like [`Self::read`], for a secret with which the server authenticates others.
    ///
    /// # Errors
    ///
    /// Also fails for a placeholder, because everybody can read it in the documentation.
    pub fn read_key(&self) -> Result<Option<Vec<u8>>, String> {
        let key = self.read()?;
        let text = String::from_utf8_lossy(key.as_deref().unwrap_or_default());
        if text == MASK || INSTRUCTIONS.iter().any(|words| text.contains(words)) {
            return Err("the value is a placeholder that everybody knows; run `openssl rand -hex \
                        32`, and use its output"
                .to_owned());
        }
        Ok(key)
    }
}

impl ConfigValue for Secret {
    const EXPECTED: &'static str = "a secret, \"file:PATH\" or \"env:NAME\"";

    fn from_text(text: &str) -> Option<Self> {
        Some(Self(text.to_owned()))
    }

    fn from_toml(value: &DeValue<'_>) -> Option<Self> {
        value.as_str().map(|text| Self(text.to_owned()))
    }

    fn to_toml(&self) -> String {
        let shown = if self.0.is_empty() || Self::is_reference(&self.0) { &self.0 } else { MASK };
        shown.to_owned().to_toml()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_resolves_references_and_is_never_printed() {
        let secret = Secret::new("sesame");
        assert_eq!(secret.read(), Ok(Some(b"sesame".to_vec())));
        assert_eq!(
            (secret.to_toml(), format!("{secret:?}")),
            ("\"***\"".to_owned(), "Secret { .. }".to_owned())
        );
        assert_eq!(Secret::default().read(), Ok(None));
        let path = std::env::temp_dir().join(format!("robust-secret-{}", std::process::id()));
        std::fs::write(&path, "sesame\n").unwrap();
        let text = format!("file:{}", path.display());
        assert_eq!(Secret::new(&text).read(), Ok(Some(b"sesame".to_vec())));
        std::fs::remove_file(&path).unwrap();
        assert!(Secret::new(&text).read().is_err());
        assert!(Secret::new("env:ROBUST_NO_SUCH_VARIABLE").read().is_err());
        assert!(Secret::new(&text).to_toml().contains("file:"));
    }

    #[test]
    fn placeholder_is_not_a_key() {
        let placeholders = [
            "replace this with the output of openssl rand -hex 32",
            "$(openssl rand -hex 32)",
            "${ROBUST_CLUSTER_SECRET:?set it to at least 32 random characters}",
            MASK,
        ];
        for text in placeholders {
            assert!(Secret::new(text).read_key().unwrap_err().contains("placeholder"), "{text}");
        }
        let simple = "s".repeat(32);
        assert_eq!(Secret::new(&simple).read_key(), Ok(Some(simple.into_bytes())));
        assert_eq!(Secret::default().read_key(), Ok(None));
    }
}

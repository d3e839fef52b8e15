//! The S3 endpoint and credentials of a repository, which may differ from those of `media.bucket`.
//!
//! The command decides where the repository is, and lends its access key to the nodes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use roost_messaging::media::s3_variables;

/// S3 variables by name.
#[derive(Clone, Default)]
pub(super) struct Access(pub(super) BTreeMap<String, String>);

impl Access {
    /// Returns this process's `BACKUP_AWS_` variables or, if it has none, its `AWS_` variables. The
    /// two are never mixed, which could send one provider's token to the other.
    pub(super) fn from_environment() -> Self {
        let variables = Some(s3_variables("BACKUP_")).filter(|it| !it.is_empty());
        Self(variables.unwrap_or_else(|| s3_variables("")))
    }

    /// Returns `ShardLocation.variables`. Credentials that come from a host's role cannot be lent.
    pub(super) fn lend(&self) -> Vec<String> {
        let variables = self.0.iter().filter(|_| self.has_key());
        Vec::from_iter(variables.map(|(name, value)| format!("{name}={value}")))
    }

    /// Returns the access that a command has lent, or else this process's own.
    ///
    /// # Errors
    /// Fails without an access key. The variables could then make the node send the credentials of
    /// its role, or any of its files as a token, to a server of the caller's choice.
    pub(super) fn borrow(variables: &[String]) -> Result<Self> {
        if variables.is_empty() {
            return Ok(Self::from_environment());
        }
        let pairs = variables.iter().filter_map(|it| it.split_once('='));
        let access = Self(
            pairs
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
        );
        ensure!(access.has_key(), "the S3 variables lack an access key");
        Ok(access)
    }

    fn has_key(&self) -> bool {
        let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
        names.iter().all(|name| self.0.contains_key(*name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_neither_lent_nor_accepted_without_a_key() {
        let endpoint = "AWS_ENDPOINT_URL=http://127.0.0.1/?a=b";
        let variables = [
            "AWS_ACCESS_KEY_ID=id",
            endpoint,
            "AWS_SECRET_ACCESS_KEY=c2VjcmV0==",
        ];
        let variables = variables.map(str::to_owned);
        let mut access = Access::borrow(&variables).expect("the variables have a key");
        assert_eq!(access.lend(), variables);
        access.0.pop_last();
        assert!(access.lend().is_empty());
        assert!(Access::borrow(&variables[..2]).is_err());
    }
}

//! Licence expressions (SPDX), and the licences that are accepted.
//!
//! `OR` needs one accepted side, `AND` both. An exception after `WITH` only adds permissions. The slash in older
//! manifests means `OR`.

/// The accepted licences of dependencies. All of them allow distribution within an Apache-2.0 program.
const ACCEPTED: [&str; 12] = [
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "ISC",
    "MIT",
    "MIT-0",
    "MPL-2.0",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

/// Whether accepted licences alone satisfy the expression. An expression that does not parse is not accepted.
pub(crate) fn is_accepted(expression: &str) -> bool {
    let spaced = expression
        .replace('(', " ( ")
        .replace(')', " ) ")
        .replace('/', " OR ");
    let mut tokens: Vec<&str> = spaced.split_whitespace().rev().collect();
    parse_or(&mut tokens) == Some(true) && tokens.is_empty()
}

/// Parses `all OR all OR ...`. The words are taken from the end of the list.
fn parse_or(tokens: &mut Vec<&str>) -> Option<bool> {
    let mut accepted = parse_and(tokens)?;
    while consume(tokens, "OR") {
        accepted |= parse_and(tokens)?;
    }
    Some(accepted)
}

/// Parses `one AND one AND ...`.
fn parse_and(tokens: &mut Vec<&str>) -> Option<bool> {
    let mut accepted = parse_term(tokens)?;
    while consume(tokens, "AND") {
        accepted &= parse_term(tokens)?;
    }
    Some(accepted)
}

/// Parses a licence, perhaps with an exception, or an expression in brackets.
fn parse_term(tokens: &mut Vec<&str>) -> Option<bool> {
    if consume(tokens, "(") {
        let accepted = parse_or(tokens)?;
        return consume(tokens, ")").then_some(accepted);
    }
    let license = tokens.pop()?;
    if consume(tokens, "WITH") {
        tokens.pop()?;
    }
    Some(ACCEPTED.contains(&license))
}

fn consume(tokens: &mut Vec<&str>, token: &str) -> bool {
    tokens.pop_if(|next| *next == token).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn or_requires_one_accepted_operand() {
        assert!(
            [
                "MIT",
                "MIT OR GPL-3.0",
                "GPL-3.0/Apache-2.0",
                "Apache-2.0 / MIT"
            ]
            .into_iter()
            .all(is_accepted)
        );
        assert!(!is_accepted("GPL-3.0 OR AGPL-3.0"));
    }

    #[test]
    fn and_requires_both_operands() {
        assert!(is_accepted("(MIT OR GPL-3.0) AND Unicode-3.0"));
        assert!(!is_accepted("MIT AND GPL-3.0"));
        assert!(is_accepted("GPL-3.0 AND Zlib OR MIT"), "AND binds closer");
    }

    #[test]
    fn with_exception_binds_to_its_license() {
        assert!(is_accepted("Apache-2.0 WITH LLVM-exception OR GPL-3.0"));
        assert!(!is_accepted("GPL-3.0 WITH Classpath-exception-2.0"));
    }

    #[test]
    fn rejects_malformed_expressions() {
        assert!(
            !["", "MIT OR", "(MIT", "MIT)", "MIT MIT", "AND"]
                .into_iter()
                .any(is_accepted)
        );
    }
}

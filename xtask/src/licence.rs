//! SPDX license expressions and the license allowlist.
//!
//! `OR` requires one accepted operand, `AND` both. A `WITH` exception only adds permissions. The
//! slash in older manifests means `OR`.

/// Accepted dependency licenses. All of them allow distribution as part of Apache-2.0 software.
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

/// Whether the expression can be satisfied with accepted licenses alone. Malformed expressions are
/// not accepted.
pub(crate) fn is_accepted(expression: &str) -> bool {
    let spaced = expression
        .replace('(', " ( ")
        .replace(')', " ) ")
        .replace('/', " OR ");
    let mut tokens: Vec<&str> = spaced.split_whitespace().rev().collect();
    parse_or(&mut tokens) == Some(true) && tokens.is_empty()
}

/// Parses `and_expr OR and_expr OR ...`. Tokens are popped from the end of the list.
fn parse_or(tokens: &mut Vec<&str>) -> Option<bool> {
    let mut accepted = parse_and(tokens)?;
    while consume(tokens, "OR") {
        accepted |= parse_and(tokens)?;
    }
    Some(accepted)
}

/// Parses `term AND term AND ...`.
fn parse_and(tokens: &mut Vec<&str>) -> Option<bool> {
    let mut accepted = parse_term(tokens)?;
    while consume(tokens, "AND") {
        accepted &= parse_term(tokens)?;
    }
    Some(accepted)
}

/// Parses a license with an optional exception, or a parenthesized expression.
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
        assert!(
            is_accepted("GPL-3.0 AND Zlib OR MIT"),
            "AND binds tighter than OR"
        );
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

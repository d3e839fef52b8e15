//! Data forms (XEP-0004).

use crate::context::{Failure, fail};
use crate::ns;
use crate::xml::Element;

/// Builds a form of the given type (`form` or `result`). The first field must be `FORM_TYPE`.
pub(crate) fn form<'a>(
    kind: &str,
    fields: impl IntoIterator<Item = (&'static str, &'a str)>,
) -> Element {
    let fields = fields.into_iter().map(|(name, value)| {
        let field = field(name, value);
        // Clients ignore a form whose `FORM_TYPE` is not hidden (XEP-0068, section 4.3).
        match name {
            "FORM_TYPE" => field.with("type", "hidden"),
            _ => field,
        }
    });
    Element::new(ns::FORMS, "x")
        .with("type", kind)
        .with_children(fields)
}

/// Builds a field with one value.
pub(crate) fn field(name: &str, value: &str) -> Element {
    Element::new(ns::FORMS, "field")
        .with("var", name)
        .with_child(Element::new(ns::FORMS, "value").with_text(value))
}

/// Returns the fields that a form submits, each with its first value. A canceled form has none.
pub(crate) fn fields(form: &Element) -> impl Iterator<Item = (&str, String)> {
    let is_canceled = form.attribute("type") == Some("cancel");
    let fields = form.children();
    let fields = fields.filter(move |field| !is_canceled && field.is(ns::FORMS, "field"));
    let fields = fields.filter(|field| field.attribute("var") != Some("FORM_TYPE"));
    fields.map(|field| {
        let value = field.child(ns::FORMS, "value").map(Element::text);
        let name = field.attribute("var").unwrap_or_default();
        (name, value.unwrap_or_default())
    })
}

/// Parses the value of a boolean field (XEP-0004, section 3.3).
pub(crate) fn parse_bool(value: &str) -> Option<bool> {
    match value {
        "1" | "true" => Some(true),
        "0" | "false" | "" => Some(false),
        _ => None,
    }
}

/// Checks a field that cannot be configured. It is accepted if it is empty, or if it has the value
/// that `fixed` lists as the server's behavior.
pub(crate) fn check_fixed(name: &str, value: &str, fixed: &[(&str, &str)]) -> Result<(), Failure> {
    let expected = fixed.iter().find(|(other, _)| *other == name);
    let expected = expected.map_or("", |(_, value)| value);
    let is_same_bool = parse_bool(value).is_some_and(|it| parse_bool(expected) == Some(it));
    if value.is_empty() || value == expected || is_same_bool {
        Ok(())
    } else {
        fail(
            "not-acceptable",
            format!("this value of {name} is not supported"),
        )
    }
}

//! Data forms (XEP-0004).

use crate::ns;
use crate::xml::Element;

/// Builds a form of the given type (`form` or `result`). The first field must be `FORM_TYPE`.
pub(crate) fn form<'a>(
    kind: &str,
    fields: impl IntoIterator<Item = (&'static str, &'a str)>,
) -> Element {
    let fields = fields.into_iter().map(|(name, value)| {
        let field = Element::new(ns::FORMS, "field")
            .with("var", name)
            .with_child(Element::new(ns::FORMS, "value").with_text(value));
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

/// Returns a form's fields, each with its first value.
pub(crate) fn fields(form: &Element) -> impl Iterator<Item = (&str, String)> {
    form.children().map(|field| {
        let value = field.child(ns::FORMS, "value").map(Element::text);
        let name = field.attribute("var").unwrap_or_default();
        (name, value.unwrap_or_default())
    })
}

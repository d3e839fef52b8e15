//! Generates the UniFFI declarations, and the dispatcher of the C interface.

use syn::{Attribute, Field, ImplItemFn};

use crate::{Api, doc_lines, has_default, is_option, parameters, source};

pub(crate) fn uniffi_api(api: &Api) -> String {
    let mut code = String::new();
    for item in &api.structs {
        let fields: String = item
            .fields
            .iter()
            .map(|each| field(each, has_default(item, each)))
            .collect();
        let mut docs = docs(&item.attrs) + "///\n";
        let name = &item.ident;
        // The Python bindings omit the documentation of fields.
        for field in &item.fields {
            docs += &format!(
                "/// - `{}`:{}\n",
                source(&field.ident),
                doc_lines(&field.attrs).concat()
            );
        }
        code += &format!("#[uniffi::remote(Record)]\n{docs}struct {name} {{\n{fields}}}\n");
    }
    for item in &api.enums {
        let (kind, name) = if item.ident == "Error" {
            ("Error", "RoostError".to_owned())
        } else {
            ("Enum", source(&item.ident))
        };
        code += &format!(
            "#[uniffi::remote({kind})]\n{}enum {name} {{\n",
            docs(&item.attrs)
        );
        for variant in &item.variants {
            let fields: String = variant
                .fields
                .iter()
                .map(|each| field(each, false))
                .collect();
            let body = if fields.is_empty() {
                fields
            } else {
                format!(" {{\n{fields}}}")
            };
            code += &format!("{}{}{body},\n", docs(&variant.attrs), variant.ident);
        }
        code += "}\n";
    }
    code += "#[uniffi::export]\nimpl Roost {\n";
    for method in &api.methods {
        let optional = parameters(method)
            .into_iter()
            .filter(|(_, ty)| is_option(ty));
        let defaults: Vec<_> = optional.map(|(name, _)| format!("{name} = None")).collect();
        code += &docs(&method.attrs);
        if !defaults.is_empty() {
            code += &format!("#[uniffi::method(default({}))]\n", defaults.join(", "));
        }
        code += &format!(
            "pub {} {{ self.0.{} }}\n",
            source(&method.sig),
            call(method)
        );
    }
    code + "}\n"
}

/// Returns a `match` on `method` that decodes `arguments`, calls `roost` and encodes the result.
pub(crate) fn dispatch(api: &Api) -> String {
    let mut code = "match method {\n".to_owned();
    for method in &api.methods {
        code += &format!("\"{}\" => {{\n", method.sig.ident);
        if !parameters(method).is_empty() {
            code += &format!("let ({}) = decode(arguments)?;\n", arguments(method));
        }
        let question_mark = if source(&method.sig.output).starts_with("-> Result") {
            "?"
        } else {
            ""
        };
        code += &format!("encode(&roost.{}{question_mark})\n}}\n", call(method));
    }
    code + "_ => Err(invalid(\"the method does not exist\")),\n}\n"
}

fn call(method: &ImplItemFn) -> String {
    let suffix = method.sig.asyncness.map_or("", |_| ".await");
    format!("{}({}){suffix}", method.sig.ident, arguments(method))
}

fn arguments(method: &ImplItemFn) -> String {
    parameters(method)
        .into_iter()
        .map(|(name, _)| name + ",")
        .collect()
}

fn field(field: &Field, has_default: bool) -> String {
    let default = if has_default {
        "#[uniffi(default)]\n"
    } else {
        ""
    };
    format!(
        "{}{default}{}: {},\n",
        docs(&field.attrs),
        source(&field.ident),
        source(&field.ty)
    )
}

fn docs(attributes: &[Attribute]) -> String {
    doc_lines(attributes)
        .iter()
        .map(|line| format!("///{line}\n"))
        .collect()
}

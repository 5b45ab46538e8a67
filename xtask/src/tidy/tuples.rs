//! Finds statements and parameters that pack separate values into a tuple.
//!
//! Destructuring a tuple that a function returns is allowed, and so are the parameters of closures, which
//! often receive an iterator's pairs. Code inside macro calls is not checked.

use syn::visit::{self, Visit};
use syn::{Expr, ExprAssign, FnArg, Local, Pat, Signature};

use super::finding::Finding;

pub(super) fn check(path: &str, source: &str) -> Vec<Finding> {
    // Parsing every file would take several times as long as all other checks.
    if !source.lines().any(may_pack_values) {
        return vec![];
    }
    let file = match syn::parse_file(source) {
        Ok(file) => file,
        Err(error) => return vec![format!("{path} cannot be parsed: {error}")],
    };
    let mut finder = TupleFinder {
        path,
        function: String::new(),
        findings: vec![],
    };
    finder.visit_file(&file);
    finder.findings
}

/// A cheap filter that relies on rustfmt's layout. False positives only cause the file to be parsed.
fn may_pack_values(line: &str) -> bool {
    let line = line.trim_start();
    // `(a, b) = (1, 2)`, whose right side may be on the next line.
    let assigns_tuple = line.contains(") = (") || line.ends_with(") =");
    // `(a, b): Pair` among parameters, or the last line of such a pattern.
    let opens_tuple = line.starts_with('(') || line.contains("((") || line.contains(", (");
    let has_tuple_parameter = line.starts_with("): ") || (opens_tuple && line.contains("): "));
    assigns_tuple || has_tuple_parameter
}

fn is_tuple_pattern(pattern: &Pat) -> bool {
    match pattern {
        Pat::Tuple(tuple) => tuple.elems.len() > 1,
        Pat::Type(typed) => is_tuple_pattern(&typed.pat),
        _ => false,
    }
}

struct TupleFinder<'a> {
    path: &'a str,
    /// The last function whose signature was visited. It locates a finding, because `syn` gives no line numbers.
    function: String,
    findings: Vec<Finding>,
}

impl TupleFinder<'_> {
    fn report(&mut self, problem: &str) {
        self.findings
            .push(format!("{}: `{}` {problem}", self.path, self.function));
    }
}

impl<'ast> Visit<'ast> for TupleFinder<'_> {
    fn visit_signature(&mut self, signature: &'ast Signature) {
        self.function = signature.ident.to_string();
        for input in &signature.inputs {
            if let FnArg::Typed(parameter) = input
                && is_tuple_pattern(&parameter.pat)
            {
                self.report("has a tuple parameter; use a struct, or separate parameters");
            }
        }
    }

    fn visit_local(&mut self, local: &'ast Local) {
        // `let (Some(a), Some(b)) = (a, b) else` tests several values at once, like a `match`.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && is_tuple_pattern(&local.pat)
            && matches!(*init.expr, Expr::Tuple(_))
        {
            self.report("binds several values in one `let`; give each its own statement");
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &'ast ExprAssign) {
        if matches!(*assignment.left, Expr::Tuple(_)) && matches!(*assignment.right, Expr::Tuple(_)) {
            self.report("assigns several values at once; give each its own statement");
        }
        visit::visit_expr_assign(self, assignment);
    }
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn packed_values_are_reported() {
        let cases = [
            ("fn f() { let (a, mut b) = (1, 2); }", "binds"),
            ("fn f() { let (a, b): (u8, u8) = (1, 2); }", "binds"),
            ("fn f() {\n    let (a, b) =\n        (1, 2);\n}", "binds"),
            ("fn f() { run(|| { (x.a, x.b) = (1, 2); }); }", "assigns"),
            ("fn f((a, b): (u8, u8)) {}", "has a tuple parameter"),
            ("impl T { fn f(&self, (a, b): Pair) {} }", "has a tuple parameter"),
            ("fn f(\n    (a, b): (u8, u8),\n) {}", "has a tuple parameter"),
        ];
        for (source, problem) in cases {
            let findings = check("a.rs", source);
            assert_eq!(findings.len(), 1, "{source}");
            assert!(
                findings[0].starts_with(&format!("a.rs: `f` {problem}")),
                "{findings:?}"
            );
        }
    }

    #[test]
    fn other_uses_of_tuples_are_allowed() {
        let source = "
            fn f(Path((project, name)): Path<(String, String)>) {
                let (sender, receiver) = channel();
                let (Some(a), Some(b)) = (a, b) else { return };
                (x.a, x.b) = split();
                pairs.map(|(key, value): (u8, u8)| key + value);
            }";
        assert_eq!(check("a.rs", source), Vec::<String>::new());
    }
}

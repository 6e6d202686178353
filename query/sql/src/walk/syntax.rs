//! Traversals of SQL syntax trees.
//!
//! sqlparser sees only [`DynVisitor`], whose break value is `()`. An [`Adapter`] keeps the break
//! value of the real visitor.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    Expr, ObjectName, Query, Select, Statement, TableFactor, ValueWithSpan, Visit, VisitMut,
    Visitor, VisitorMut,
};

/// The traversal of [`Visit`].
pub trait WalkSyntax: Visit {
    /// Calls the hooks of `visitor` for all nodes, until one of them breaks.
    fn visit_dyn<V: Visitor>(&self, visitor: &mut V) -> ControlFlow<V::Break> {
        let mut adapter = Adapter::new(visitor);
        let _ = self.visit(&mut DynVisitor(
            &mut adapter as &mut dyn Visitor<Break = ()>,
        ));
        adapter.outcome
    }
}

impl<T: Visit> WalkSyntax for T {}

/// The traversal of [`VisitMut`].
pub trait WalkSyntaxMut: VisitMut {
    /// Calls the hooks of `visitor` for all nodes, until one of them breaks.
    fn visit_mut_dyn<V: VisitorMut>(&mut self, visitor: &mut V) -> ControlFlow<V::Break> {
        let mut adapter = Adapter::new(visitor);
        let _ = self.visit(&mut DynVisitor(
            &mut adapter as &mut dyn VisitorMut<Break = ()>,
        ));
        adapter.outcome
    }
}

impl<T: VisitMut> WalkSyntaxMut for T {}

/// Calls `f` for each expression in `node`, before the expression's operands.
pub fn visit_expressions<B>(
    node: &impl Visit,
    mut f: impl FnMut(&Expr) -> ControlFlow<B>,
) -> ControlFlow<B> {
    struct PreOrder<'a, B>(&'a mut dyn FnMut(&Expr) -> ControlFlow<B>);

    impl<B> Visitor for PreOrder<'_, B> {
        type Break = B;

        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<B> {
            self.0(expr)
        }
    }

    node.visit_dyn(&mut PreOrder(&mut f))
}

/// Calls `f` for each expression in `node`, after the expression's operands.
pub fn visit_expressions_mut<B>(
    node: &mut impl VisitMut,
    mut f: impl FnMut(&mut Expr) -> ControlFlow<B>,
) -> ControlFlow<B> {
    struct PostOrder<'a, B>(&'a mut dyn FnMut(&mut Expr) -> ControlFlow<B>);

    impl<B> VisitorMut for PostOrder<'_, B> {
        type Break = B;

        fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<B> {
            self.0(expr)
        }
    }

    node.visit_mut_dyn(&mut PostOrder(&mut f))
}

/// A visitor that forwards to a trait object.
struct DynVisitor<'a, V: ?Sized>(&'a mut V);

/// Wraps a visitor with break values of type `B` as one that breaks with `()`.
struct Adapter<'a, V, B> {
    visitor: &'a mut V,
    outcome: ControlFlow<B>,
}

impl<'a, V, B> Adapter<'a, V, B> {
    fn new(visitor: &'a mut V) -> Self {
        Adapter {
            visitor,
            outcome: ControlFlow::Continue(()),
        }
    }
}

/// Implements both visitor traits for both wrappers, with the given hooks.
macro_rules! forward_hooks {
    ($($hook:ident($node:ty)),* $(,)?) => {
        forward_hooks!(Visitor: $($hook(&$node)),*);
        forward_hooks!(VisitorMut: $($hook(&mut $node)),*);
    };
    ($visitor:ident: $($hook:ident($node:ty)),*) => {
        // A hook that a new version of sqlparser adds must be forwarded too.
        #[deny(clippy::missing_trait_methods)]
        impl<V: $visitor<Break = ()> + ?Sized> $visitor for DynVisitor<'_, V> {
            type Break = ();

            $(fn $hook(&mut self, node: $node) -> ControlFlow<()> {
                self.0.$hook(node)
            })*
        }

        impl<V: $visitor<Break = B>, B> $visitor for Adapter<'_, V, B> {
            type Break = ();

            $(fn $hook(&mut self, node: $node) -> ControlFlow<()> {
                (self.visitor.$hook(node)).map_break(|value| self.outcome = ControlFlow::Break(value))
            })*
        }
    };
}

forward_hooks!(
    pre_visit_query(Query),
    post_visit_query(Query),
    pre_visit_select(Select),
    post_visit_select(Select),
    pre_visit_relation(ObjectName),
    post_visit_relation(ObjectName),
    pre_visit_table_factor(TableFactor),
    post_visit_table_factor(TableFactor),
    pre_visit_expr(Expr),
    post_visit_expr(Expr),
    pre_visit_statement(Statement),
    post_visit_statement(Statement),
    pre_visit_value(ValueWithSpan),
    post_visit_value(ValueWithSpan),
);

#[cfg(test)]
mod tests {
    use datafusion::sql::sqlparser::dialect::GenericDialect;
    use datafusion::sql::sqlparser::parser::Parser;

    use super::*;

    #[test]
    fn expressions_are_visited_in_the_order_of_sqlparser_until_a_break() {
        let mut statements = Parser::parse_sql(&GenericDialect, "SELECT a + b, c, d").unwrap();
        let mut seen = Vec::new();
        let mut record = |expr: &Expr| {
            seen.push(expr.to_string());
            if expr.to_string() == "c" {
                ControlFlow::Break(7)
            } else {
                ControlFlow::Continue(())
            }
        };

        let pre_order = visit_expressions(&statements, &mut record);
        let post_order = visit_expressions_mut(&mut statements, |expr| record(expr));

        assert_eq!([pre_order, post_order], [ControlFlow::Break(7); 2]);
        assert_eq!(seen, ["a + b", "a", "b", "c", "a", "b", "a + b", "c"]);
    }
}

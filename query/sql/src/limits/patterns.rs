//! The cost of compiling a regular expression, estimated from its syntax tree. SQL and InfluxQL
//! share these limits.
//!
//! Compilation cannot be interrupted, and the size limit of the `regex` crate applies only after
//! character classes are built. Case folding visits every code point of a class, so each
//! `(?i)\p{Any}` takes milliseconds. Literal text is cheap, so an alternation of thousands of
//! device ids passes.
//!
//! The unit of cost is the time to fold one code point, about 16 ns.

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{
    self, Ast, ClassSetItem, Flag, Flags, RepetitionKind, RepetitionRange, Visitor,
};
use regex_syntax::hir::translate::Translator;
use regex_syntax::hir::{Class, HirKind};

/// Maximum length of a pattern in bytes.
const MAX_PATTERN_BYTES: usize = 1 << 20;
/// Maximum cost of the character classes of one pattern.
pub(crate) const MAX_CLASS_COST: u64 = 4_000_000;
/// Maximum cost of the patterns that are compiled without a cancellation check between them.
const MAX_TOTAL_COST: u64 = 64_000_000;
/// Maximum number of named groups. Parsing them takes quadratic time.
const MAX_NAMED_GROUPS: usize = 1_000;
/// Maximum product of capturing groups and automaton states. A search takes 32 bytes for each.
const MAX_GROUP_STATES: u64 = 4_000_000;
/// Number of automaton states at which the `regex` crate stops compiling.
const MAX_STATES: u64 = 400_000;

/// Cost of looking up a class such as `\w` or `\p{Greek}`.
const NAMED_CLASS_COST: u64 = 4_000;
/// Cost of one item between brackets. Each is merged with the items before it.
const CLASS_ITEM_COST: u64 = 500;
/// Cost of one automaton state.
const STATE_COST: u64 = 8;
/// Number of states for `.`, which matches any UTF-8 sequence.
const DOT_STATES: u64 = 10;
/// Number of Unicode code points.
const ALL_CODE_POINTS: u64 = char::MAX as u64 + 1;

/// Returns the cost of compiling a regular expression. `ignores_case` is the initial value of the
/// flag `i`. A pattern with a syntax error passes, because compiling it fails early.
///
/// # Errors
///
/// Returns a message for the client if the pattern exceeds a limit.
pub fn regex_cost(pattern: &str, ignores_case: bool) -> Result<u64, String> {
    check_length(pattern)?;
    if pattern.matches("?<").count() + pattern.matches("?P<").count() > MAX_NAMED_GROUPS {
        return Err(too_many_groups());
    }

    let Ok(tree) = Parser::new().parse(pattern) else {
        return Ok(0);
    };
    let estimator = CostEstimator {
        pattern,
        ignores_case,
        ..CostEstimator::default()
    };
    ast::visit(&tree, estimator)
}

/// Returns the cost of compiling the pattern of a `LIKE`. Arrow uses a regular expression, unless
/// the match is case-sensitive and its only wildcards are a leading and a trailing `%`.
pub(crate) fn like_cost(pattern: &str, ignores_case: bool) -> Result<u64, String> {
    let text = pattern.strip_prefix('%').unwrap_or(pattern);
    let text = text.strip_suffix('%').unwrap_or(text);
    if !ignores_case && !text.contains(['%', '_', '\\']) {
        return Ok(0);
    }
    check_length(pattern)?;
    Ok(pattern.len() as u64 * STATE_COST)
}

/// Rejects patterns that together take too long to compile.
pub(crate) fn check_total_cost(cost: u64) -> Result<(), String> {
    if cost > MAX_TOTAL_COST {
        return Err(
            "the regular expressions and LIKE patterns are too large in total: use fewer or \
             simpler ones, and write them as literals"
                .to_owned(),
        );
    }
    Ok(())
}

fn check_length(pattern: &str) -> Result<(), String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(format!(
            "the regular expression or LIKE pattern is too large: it has {} bytes, the limit is \
             {MAX_PATTERN_BYTES}",
            pattern.len()
        ));
    }
    Ok(())
}

fn too_many_groups() -> String {
    "the regular expression is too large: it exceeds the limit on capturing groups; write (?:…) \
     for groups that need not capture"
        .to_owned()
}

/// The size of a set of characters.
#[derive(Clone, Copy, Default)]
struct ClassSize {
    /// Upper bound on the number of code points.
    code_points: u64,
    ranges: u64,
    /// Whether a part of the set has not been case folded. Otherwise, folding it again is free.
    has_unfolded_items: bool,
}

/// Follows the steps in which `regex_syntax` translates a syntax tree, and adds up their cost.
#[derive(Default)]
struct CostEstimator<'a> {
    pattern: &'a str,
    /// Whether the flag `i` has been set. The end of its scope is ignored, which overestimates.
    ignores_case: bool,
    class_cost: u64,
    states: u64,
    groups: u64,
    /// The number of copies that the enclosing repetitions make, outermost first.
    copies: Vec<u64>,
    /// The contents of the enclosing brackets, outermost first.
    brackets: Vec<ClassSize>,
}

impl CostEstimator<'_> {
    fn copies(&self) -> u64 {
        self.copies.last().copied().unwrap_or(1)
    }

    fn add_states(&mut self, states: u64) {
        self.states = (self.states + states * self.copies()).min(MAX_STATES);
    }

    fn add_class_cost(&mut self, cost: u64) -> Result<(), String> {
        self.class_cost += cost;
        if self.class_cost > MAX_CLASS_COST {
            return Err(
                "the regular expression is too large: it exceeds the limit on character classes; \
                 use fewer or smaller classes, or match case-sensitively"
                    .to_owned(),
            );
        }
        Ok(())
    }

    fn apply_flags(&mut self, flags: &Flags) {
        self.ignores_case |= flags.flag_state(Flag::CaseInsensitive) == Some(true);
    }

    /// Returns the size of a class such as `\w` or `\p{Greek}`, without case folding.
    fn look_up(&mut self, class: &Ast) -> Result<ClassSize, String> {
        self.add_class_cost(NAMED_CLASS_COST)?;
        let translated = Translator::new().translate(self.pattern, class);
        let ranges = match translated.as_ref().map(|class| class.kind()) {
            Ok(HirKind::Class(Class::Unicode(class))) => class.ranges(),
            _ => &[],
        };
        Ok(ClassSize {
            code_points: ranges.iter().map(|range| range.len() as u64).sum(),
            ranges: ranges.len() as u64,
            has_unfolded_items: true,
        })
    }

    /// Accounts for case folding, which precedes negation, and returns the size after both.
    fn fold(&mut self, class: ClassSize, is_negated: bool) -> Result<ClassSize, String> {
        let mut code_points = class.code_points.min(ALL_CODE_POINTS);
        if self.ignores_case && class.has_unfolded_items {
            self.add_class_cost(code_points)?;
        }
        if is_negated {
            code_points = ALL_CODE_POINTS;
        }
        Ok(ClassSize {
            code_points,
            ranges: class.ranges,
            has_unfolded_items: false,
        })
    }

    fn unicode_class(&mut self, class: &ast::ClassUnicode) -> Result<ClassSize, String> {
        let mut size = self.look_up(&Ast::class_unicode(class.clone()))?;
        if class.is_negated() {
            size.code_points = ALL_CODE_POINTS.saturating_sub(size.code_points);
        }
        self.fold(size, class.is_negated())
    }

    fn close_bracket(&mut self, is_negated: bool) -> Result<ClassSize, String> {
        let contents = self.brackets.pop().unwrap_or_default();
        self.fold(contents, is_negated)
    }
}

impl Visitor for CostEstimator<'_> {
    type Output = u64;
    type Err = String;

    fn finish(self) -> Result<u64, String> {
        if self.groups * self.states > MAX_GROUP_STATES {
            return Err(too_many_groups());
        }
        Ok(self.class_cost + self.states * STATE_COST)
    }

    fn visit_pre(&mut self, node: &Ast) -> Result<(), String> {
        match node {
            Ast::Flags(set) => self.apply_flags(&set.flags),
            Ast::Group(group) => match group.flags() {
                Some(flags) => self.apply_flags(flags),
                None => self.groups += 1,
            },
            Ast::Repetition(repetition) => {
                let count = match repetition.op.kind {
                    RepetitionKind::Range(
                        RepetitionRange::Exactly(count)
                        | RepetitionRange::AtLeast(count)
                        | RepetitionRange::Bounded(_, count),
                    ) => u64::from(count).max(1),
                    _ => 1,
                };
                self.copies.push((self.copies() * count).min(MAX_STATES));
            }
            Ast::ClassBracketed(_) => self.brackets.push(ClassSize::default()),
            _ => {}
        }
        Ok(())
    }

    fn visit_post(&mut self, node: &Ast) -> Result<(), String> {
        let states = match node {
            Ast::Repetition(_) => {
                self.copies.pop();
                1
            }
            Ast::Dot(_) => DOT_STATES,
            // These classes are closed under case folding.
            Ast::ClassPerl(_) => self.look_up(node)?.ranges,
            Ast::ClassUnicode(class) => self.unicode_class(class)?.ranges,
            Ast::ClassBracketed(class) => self.close_bracket(class.negated)?.ranges,
            _ => 1,
        };
        self.add_states(states);
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), String> {
        if matches!(item, ClassSetItem::Bracketed(_)) {
            self.brackets.push(ClassSize::default());
        }
        self.add_class_cost(CLASS_ITEM_COST)
    }

    fn visit_class_set_item_post(&mut self, item: &ClassSetItem) -> Result<(), String> {
        let range = |code_points: u64| ClassSize {
            code_points,
            ranges: 1,
            has_unfolded_items: true,
        };
        let size = match item {
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => return Ok(()),
            ClassSetItem::Literal(_) => range(1),
            ClassSetItem::Range(bounds) => {
                range(u64::from(bounds.end.c).saturating_sub(u64::from(bounds.start.c)) + 1)
            }
            ClassSetItem::Ascii(class) => self.fold(range(128), class.negated)?,
            ClassSetItem::Perl(class) => self.look_up(&Ast::class_perl(class.clone()))?,
            ClassSetItem::Unicode(class) => self.unicode_class(class)?,
            ClassSetItem::Bracketed(class) => self.close_bracket(class.negated)?,
        };

        if let Some(contents) = self.brackets.last_mut() {
            contents.code_points += size.code_points;
            contents.ranges += size.ranges;
            contents.has_unfolded_items |= size.has_unfolded_items;
        }
        Ok(())
    }

    fn visit_class_set_binary_op_post(&mut self, _: &ast::ClassSetBinaryOp) -> Result<(), String> {
        // The operands of `&&`, `--` and `~~` are folded separately.
        let operands = self.brackets.last().copied().unwrap_or_default();
        self.fold(operands, false).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_that_compile_slowly_are_rejected() {
        for pattern in [
            format!("(?i){}", r"\p{Any}".repeat(5)),
            format!("(?i:{})", r"\P{Any}".repeat(5)),
            format!("(?i){}", r"[\s\S]".repeat(5)),
            format!("(?i){}", r"[\x00-\x{10FFFF}]".repeat(5)),
            format!("(?i){}[^a]{}", "[b".repeat(5), "]".repeat(5)),
            format!(r"(?i)[\D{}]", r"&&\D".repeat(5)),
            r"\w".repeat(2_000),
            format!("[{}]", "a".repeat(10_000)),
            "(a)".repeat(100) + "b{1000}{100}",
            "(?<a>)".repeat(2_000),
            "a".repeat(2 << 20),
        ] {
            assert!(regex_cost(&pattern, false).is_err(), "{pattern:.40}");
        }

        let any = r"\p{Any}".repeat(5);
        assert!(regex_cost(&any, false).is_ok());
        assert!(regex_cost(&any, true).is_err());
    }

    #[test]
    fn ordinary_patterns_and_long_alternations_pass() {
        let ids: Vec<String> = (0..10_000).map(|id| format!(r"watch\-{id}")).collect();
        for pattern in [
            format!("^({})$", ids.join("|")),
            r"^[\w.+-]+@[\w-]+\.\p{L}{2,}$".to_owned(),
            r"[[:^space:]]+ [^,]* \S+".repeat(20),
            "a[".to_owned(),
        ] {
            assert!(regex_cost(&pattern, true).is_ok(), "{pattern:.40}");
        }
    }
}

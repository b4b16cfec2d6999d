//! Compiles a checked expression into instructions for a stack machine: see [`super::run`].
//!
//! The height of the stack is known at each instruction, so the local variables of macros are positions on the stack.
//! An error unwinds the stack to the innermost handler that may override it: the operands of `&&` and `||`, and the
//! steps of a loop.

use std::collections::HashMap;
use std::sync::Arc;

use super::check::{Checked, Meaning};
use super::costs::{self, Price};
use super::decl::{self, Decl};
use super::functions::Run;
use super::library::{format, lists};
use super::scope::Scope;
use super::syntax::{ACCUMULATOR, Fold, Id, Node, op};
use super::types::Type;
use super::value::{Entries, Key, Map, Other, Pattern, RunError, Text, Value};
use super::work::Work;
use kontiki_values::go_regex;

/// The address of an instruction.
pub type Address = u32;

/// An instruction. A `position` is an index into the stack, and a `cost` is added to the cost of the run.
/// `decisive` is the boolean that decides a result alone: true for `||` and `exists`, false for `&&` and `all`.
#[derive(Debug, Clone, Copy)]
pub enum Op {
    /// Adds to the cost of the run.
    Charge(u32),
    /// Pushes an entry of [`Code::constants`].
    Constant(u32),
    /// Pushes the variable that an entry of [`Code::slots`] describes.
    Variable {
        slot: u16,
        cost: u8,
    },
    /// Pushes a copy of the value at this stack position.
    Local {
        position: u32,
        cost: u8,
    },
    /// Replaces the top value by one of its fields. The operand is an index into [`Code::names`].
    Field(u32),
    /// Like `Field`, for `value.?field`.
    OptionalField(u32),
    /// Like `Field`, for `has(value.field)`.
    Has(u32),
    /// Pops an index, and replaces the list or map below it by the element.
    Index {
        cost: u8,
        optional: bool,
    },
    /// Replaces `count` arguments by the result of a function.
    Call {
        run: Run,
        count: u8,
        price: Price,
    },
    /// Creates a list. `optional`: the optional elements, as an index into [`Code::optional`].
    List {
        count: u32,
        optional: Option<u32>,
    },
    /// Like `List`, for `count` pairs of key and value.
    Map {
        count: u32,
        optional: Option<u32>,
    },
    /// Creates an object from the field values on the stack. The operand is an index into [`Code::shapes`].
    Object(u32),
    Jump(Address),
    /// Pops a boolean, and jumps if it is false.
    JumpIfFalse(Address),
    /// Jumps if the left operand decides the result.
    ShortCircuit {
        decisive: bool,
        end: Address,
    },
    /// Replaces both operands of `&&` or `||`, either of which may be an error, by the result.
    CombineLogical {
        decisive: bool,
    },
    /// `or` and `orValue`: jumps if there is a value.
    Or {
        end: Address,
        unwrap: bool,
    },
    /// Pops a list or map, and starts iterating over it.
    BeginLoop,
    /// Pushes the loop variables above the accumulator at `position`, or jumps to `end` after the last element.
    Next {
        position: u32,
        end: Address,
        has_two_variables: bool,
    },
    /// Ends the loop if the accumulator decides the result.
    While {
        position: u32,
        decisive: bool,
        end: Address,
    },
    /// Stores the result of a step in the accumulator at `position`, and continues the loop.
    Step {
        kind: Step,
        position: u32,
        next: Address,
    },
    EndLoop,
    /// Makes the accumulator the result of the loop, or fails if it is an error.
    Result {
        position: u32,
    },
    /// Replaces everything from `position` on by the top of the stack.
    Keep {
        position: u32,
    },
    /// Pushes the current cost.
    PushCost,
    /// Pops an optional value and the cost below it. Pushes its content, or jumps to `none` if it is empty.
    UnwrapOptional {
        none: Address,
    },
    /// Wraps the top value in an optional.
    Some,
}

/// How a loop combines the result of an iteration with its accumulator.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Step {
    Store,
    Append,
    All,
    Exists,
    /// Inserts into a map. The number of operands is 2 for a key and a value, and 1 for another map.
    Insert(u8),
}

/// Handles the errors of the instructions from `begin` to `end`.
#[derive(Debug)]
pub struct Handler {
    pub begin: Address,
    pub end: Address,
    /// Where execution continues, with the error on top of the stack.
    pub target: Address,
    /// The stack height to unwind to.
    pub height: u32,
    /// The number of loops that stay active.
    pub loops: u32,
}

#[derive(Debug)]
pub enum Constant {
    Value(Value<'static>),
    Pattern(Pattern),
}

/// A variable that the expression reads. See [`super::scope::Variable`] for the fields.
#[derive(Debug)]
pub struct Slot {
    pub name: Box<str>,
    pub decl: Option<Arc<Decl>>,
    pub optional: bool,
}

/// The type name and the fields of an object literal.
#[derive(Debug)]
pub struct ObjectShape {
    pub name: Arc<str>,
    /// The name of each field, and whether it is optional (`?name: value`).
    pub fields: Vec<(Arc<str>, bool)>,
}

/// The instructions of an expression, and the tables that they refer to.
#[derive(Debug, Default)]
pub struct Code {
    pub ops: Vec<Op>,
    pub constants: Vec<Constant>,
    pub names: Vec<Box<str>>,
    pub slots: Vec<Slot>,
    pub shapes: Vec<ObjectShape>,
    /// For each list or map literal with optional elements, which of its elements are optional.
    pub optional: Vec<Box<[bool]>>,
    /// The error handlers, innermost first.
    pub handlers: Vec<Handler>,
    /// The maximum height of the stack.
    pub height: usize,
}

struct Emitter<'a, 'e> {
    checked: &'a Checked<'e>,
    scope: &'a Scope,
    code: Code,
    /// Whether each node is a constant.
    constant: Vec<bool>,
    /// The indexes of [`Code::names`].
    names: HashMap<Box<str>, u32>,
    /// The names and stack positions of macro variables, innermost last.
    locals: Vec<(&'e str, u32)>,
    height: u32,
    loops: u32,
}

/// Generates the code for an expression. Fails if a constant subexpression does, such as `int('x')`.
pub fn emit(checked: &Checked<'_>, scope: &Scope) -> Result<Code, RunError> {
    let mut emitter = Emitter {
        checked,
        scope,
        code: Code::default(),
        constant: constants(checked),
        names: HashMap::new(),
        locals: Vec::new(),
        height: 0,
        loops: 0,
    };
    emitter.emit(checked.tree.root, true)?;
    Ok(emitter.code)
}

/// Functions that are evaluated at compile time if their argument is constant.
const CONVERSIONS: &[&str] =
    &["bool", "bytes", "double", "duration", "dyn", "int", "string", "timestamp", "type", "uint"];

/// Returns for each node whether it can be evaluated at compile time.
fn constants(checked: &Checked<'_>) -> Vec<bool> {
    let mut constant: Vec<bool> = Vec::with_capacity(checked.tree.nodes.len());
    for (id, node) in (0..).zip(&checked.tree.nodes) {
        let is_constant = |id: &Id| constant[*id as usize];
        // The children of a node precede it in the tree.
        let found = match node {
            Node::Null
            | Node::Bool(_)
            | Node::Int(_)
            | Node::Uint(_)
            | Node::Double(_)
            | Node::Text(_)
            | Node::Bytes(_) => true,
            Node::Name(_) | Node::Select { .. } => matches!(checked.meaning(id), Meaning::Type),
            Node::List(items) => items.iter().all(|item| is_constant(&item.value)),
            Node::Map(entries) => entries.iter().all(|entry| is_constant(&entry.key) && is_constant(&entry.value)),
            Node::Call { name, target: None, arguments } => {
                CONVERSIONS.contains(name) && arguments.len() == 1 && is_constant(&arguments[0])
            }
            _ => false,
        };
        constant.push(found);
    }
    constant
}

impl<'e> Emitter<'_, 'e> {
    fn next_address(&self) -> Address {
        self.code.ops.len() as Address
    }

    /// Appends an instruction that changes the height of the stack by `change`.
    fn add(&mut self, op: Op, change: i64) -> Address {
        self.code.ops.push(op);
        self.height = (i64::from(self.height) + change).max(0) as u32;
        self.code.height = self.code.height.max(self.height as usize);
        self.next_address() - 1
    }

    /// Makes the jump at `from`, which was emitted with a placeholder target, lead to the next instruction.
    fn patch_jump(&mut self, from: Address) {
        let here = self.next_address();
        match &mut self.code.ops[from as usize] {
            Op::Jump(at) | Op::JumpIfFalse(at) => *at = here,
            Op::ShortCircuit { end, .. } | Op::Or { end, .. } | Op::Next { end, .. } | Op::While { end, .. } => {
                *end = here
            }
            Op::UnwrapOptional { none } => *none = here,
            _ => {}
        }
    }

    /// Catches the errors of the instructions emitted since `begin`.
    fn add_error_handler(&mut self, begin: Address, height: u32) {
        let end = self.next_address();
        self.code.handlers.push(Handler { begin, end, target: end, height, loops: self.loops });
    }

    fn value(&mut self, value: Value<'static>) {
        self.code.constants.push(Constant::Value(value));
        self.add(Op::Constant(self.code.constants.len() as u32 - 1), 1);
    }

    fn intern_name(&mut self, name: &str) -> u32 {
        let name = if self.scope.escapes { decl::unescape(name) } else { name.into() };
        *self.names.entry(name.into()).or_insert_with_key(|name| {
            self.code.names.push(name.clone());
            self.code.names.len() as u32 - 1
        })
    }

    fn slot(&mut self, slot: Slot) -> u16 {
        let known = self.code.slots.iter().position(|known| known.name == slot.name);
        known.unwrap_or_else(|| {
            self.code.slots.push(slot);
            self.code.slots.len() - 1
        }) as u16
    }

    /// Evaluates a node that [`constants`] found to be constant.
    fn evaluate(&self, id: Id) -> Result<Value<'static>, RunError> {
        Ok(match self.checked.tree.node(id) {
            Node::Null => Value::Null,
            Node::Bool(value) => Value::Bool(*value),
            Node::Int(value) => Value::Int(*value),
            Node::Uint(value) => Value::Uint(*value),
            Node::Double(value) => Value::Double(*value),
            Node::Text(text) => Value::text(&**text),
            Node::Bytes(bytes) => Value::Bytes(bytes.as_slice().into()),
            Node::List(items) => {
                let values = items.iter().map(|item| self.evaluate(item.value)).collect::<Result<_, _>>()?;
                Value::list(values)
            }
            Node::Map(entries) => {
                let mut values = Entries::new();
                for entry in entries {
                    let key = self.evaluate(entry.key)?;
                    let value = self.evaluate(entry.value)?;
                    let unsupported = || RunError::new(format!("unsupported key type: {}", key.type_name()));
                    values.insert(Key::of(&key).ok_or_else(unsupported)?, value);
                }
                Value::Map(Map::Owned(Arc::new(values)))
            }
            Node::Call { arguments, .. } => {
                let Meaning::Call { function, .. } = self.checked.meaning(id) else {
                    return Err(RunError::no_such_overload());
                };
                (function.run)(&mut Work::default(), &[self.evaluate(arguments[0])?])?
            }
            _ => match self.checked.type_of(id) {
                Type::Type(of) => Value::Type(Text::Owned(of.name().into())),
                _ => Value::Null,
            },
        })
    }

    fn is_constant(&self, id: Id) -> bool {
        self.constant[id as usize]
    }

    /// Whether the node is a name, selection, index or condition. cel-go charges a chain of these only once.
    fn is_attribute(&self, id: Id) -> bool {
        !self.is_constant(id)
            && match self.checked.tree.node(id) {
                Node::Name(_) | Node::Select { .. } => true,
                Node::Call { name, .. } => {
                    matches!(*name, op::INDEX | op::OPTIONAL_INDEX | op::OPTIONAL_SELECT | op::CONDITIONAL)
                }
                _ => false,
            }
    }

    /// Emits the value from which another node selects.
    fn operand(&mut self, id: Id, charge: bool) -> Result<(), RunError> {
        if self.is_attribute(id) {
            return self.emit(id, charge);
        }
        self.emit(id, true)?;
        if charge {
            self.add(Op::Charge(costs::NAME as u32), 0);
        }
        Ok(())
    }

    /// Emits a node. `charge`: the cost of a chain of selections is counted here, in addition to its parts.
    fn emit(&mut self, id: Id, charge: bool) -> Result<(), RunError> {
        if self.is_constant(id) {
            let value = self.evaluate(id)?;
            self.value(value);
            return Ok(());
        }
        let cost = u8::from(charge);
        let tree = &self.checked.tree;
        match self.checked.meaning(id) {
            Meaning::Variable(index) => {
                let variable = self.scope.variable(index);
                let slot =
                    Slot { name: variable.name.into(), decl: variable.decl.clone(), optional: variable.optional };
                let slot = self.slot(slot);
                self.add(Op::Variable { slot, cost }, 1);
                return Ok(());
            }
            Meaning::Composed(index) => {
                let name = format!("variables.{}", self.checked.composed[usize::from(index)]).into();
                let slot = self.slot(Slot { name, decl: None, optional: false });
                match tree.node(id) {
                    Node::Select { is_presence_test: true, .. } => {
                        self.add(Op::Charge(1), 0);
                        self.value(Value::Bool(true));
                    }
                    node => {
                        self.add(Op::Variable { slot, cost: cost + 1 }, 1);
                        if matches!(node, Node::Call { .. }) {
                            self.add(Op::Some, 0);
                        }
                    }
                }
                return Ok(());
            }
            _ => {}
        }
        match tree.node(id) {
            Node::Name(name) => {
                let position = self.locals.iter().rev().find(|(known, _)| known == name).map(|(_, position)| *position);
                let position = position.ok_or_else(|| RunError::new(format!("no such attribute(s): {name}")))?;
                self.add(Op::Local { position, cost }, 1);
            }
            Node::Select { operand, field, is_presence_test } => {
                self.operand(*operand, charge && !is_presence_test)?;
                let name = self.intern_name(field);
                self.add(if *is_presence_test { Op::Has(name) } else { Op::Field(name) }, 0);
            }
            Node::Call { name, target, arguments } => self.call(id, name, *target, arguments, charge)?,
            Node::List(items) => {
                for item in items {
                    self.emit(item.value, true)?;
                }
                let optional = self.optional(items.iter().map(|item| item.optional));
                self.add(Op::List { count: items.len() as u32, optional }, 1 - items.len() as i64);
            }
            Node::Map(entries) => {
                for entry in entries {
                    self.emit(entry.key, true)?;
                    self.emit(entry.value, true)?;
                }
                let optional = self.optional(entries.iter().map(|entry| entry.optional));
                self.add(Op::Map { count: entries.len() as u32, optional }, 1 - 2 * entries.len() as i64);
            }
            Node::Struct { name, fields } => {
                for field in fields {
                    self.emit(field.value, true)?;
                }
                let fields: Vec<_> = fields.iter().map(|field| (field.name.into(), field.optional)).collect();
                let count = fields.len() as i64;
                self.code.shapes.push(ObjectShape { name: (**name).into(), fields });
                self.add(Op::Object(self.code.shapes.len() as u32 - 1), 1 - count);
            }
            Node::Fold(fold) => self.fold(fold)?,
            Node::Bind { name, value, body } => {
                let position = self.height;
                self.emit(*value, true)?;
                self.emit_with_local(name, position, *body)?;
            }
            Node::OptMap { target, name, body, flat } => {
                self.add(Op::PushCost, 1);
                self.emit(*target, true)?;
                let position = self.height - 2;
                let open = self.add(Op::UnwrapOptional { none: 0 }, -1);
                self.emit_with_local(name, position, *body)?;
                if !flat {
                    self.add(Op::Charge(1), 0);
                    self.add(Op::Some, 0);
                }
                self.patch_jump(open);
            }
            _ => {}
        }
        Ok(())
    }

    fn emit_with_local(&mut self, name: &'e str, position: u32, body: Id) -> Result<(), RunError> {
        self.locals.push((name, position));
        self.emit(body, true)?;
        self.locals.pop();
        self.add(Op::Keep { position }, -1);
        Ok(())
    }

    /// Records which elements of a literal are optional in [`Code::optional`]. Returns `None` if none is.
    fn optional(&mut self, optional: impl Iterator<Item = bool>) -> Option<u32> {
        let optional: Box<[bool]> = optional.collect();
        if !optional.contains(&true) {
            return None;
        }
        self.code.optional.push(optional);
        Some(self.code.optional.len() as u32 - 1)
    }

    fn call(&mut self, id: Id, name: &str, target: Option<Id>, arguments: &[Id], charge: bool) -> Result<(), RunError> {
        let height = self.height;
        match name {
            op::AND | op::OR => {
                let decisive = name == op::OR;
                let begin = self.next_address();
                self.emit(arguments[0], true)?;
                self.add_error_handler(begin, height);
                let left = self.add(Op::ShortCircuit { decisive, end: 0 }, 0);
                let begin = self.next_address();
                self.emit(arguments[1], true)?;
                self.add_error_handler(begin, height + 1);
                self.add(Op::CombineLogical { decisive }, -1);
                self.patch_jump(left);
                return Ok(());
            }
            op::CONDITIONAL => {
                self.emit(arguments[0], true)?;
                let unless = self.add(Op::JumpIfFalse(0), -1);
                self.emit(arguments[1], false)?;
                let jump = self.add(Op::Jump(0), -1);
                self.patch_jump(unless);
                self.emit(arguments[2], false)?;
                self.patch_jump(jump);
                return Ok(());
            }
            op::OPTIONAL_SELECT => {
                self.operand(arguments[0], charge)?;
                if let Node::Text(field) = self.checked.tree.node(arguments[1]) {
                    let name = self.intern_name(field);
                    self.add(Op::OptionalField(name), 0);
                }
                return Ok(());
            }
            op::INDEX | op::OPTIONAL_INDEX => {
                self.operand(arguments[0], charge)?;
                let cost = u8::from(!self.is_attribute(arguments[1]));
                self.emit(arguments[1], true)?;
                self.add(Op::Index { cost, optional: name == op::OPTIONAL_INDEX }, -1);
                return Ok(());
            }
            _ => {}
        }

        let Meaning::Call { function, overloads, is_namespaced } = self.checked.meaning(id) else {
            return Err(RunError::no_such_overload());
        };
        let target = target.filter(|_| !is_namespaced);
        if let (Some(target), "or" | "orValue") = (target, function.name) {
            self.emit(target, true)?;
            let or = self.add(Op::Or { end: 0, unwrap: function.name == "orValue" }, -1);
            self.emit(arguments[0], true)?;
            self.patch_jump(or);
            return Ok(());
        }
        if let Some(format) = function.name.strip_prefix("format.").and_then(format::find) {
            self.add(Op::Charge(1), 0);
            self.value(Other::Format(format).into());
            return Ok(());
        }

        let mut prices = function.overloads.iter().enumerate().filter(|(index, _)| overloads >> index & 1 == 1);
        let first = prices.next().map_or(Price::Fixed(1), |(_, overload)| overload.price);
        let price = if prices.next().is_some() { first.ambiguous() } else { first };
        if price == Price::InList && self.is_constant(arguments[1]) {
            return self.constant_membership(arguments, function.run);
        }

        let operands: Vec<Id> = target.into_iter().chain(arguments.iter().copied()).collect();
        for (index, argument) in operands.iter().enumerate() {
            let is_pattern = index == 1 && matches!(function.name, "matches" | "find" | "findAll");
            if is_pattern && self.is_constant(*argument) && self.pattern(*argument)? {
                continue;
            }
            self.emit(*argument, true)?;
        }
        let run = if function.name == "sum" { lists::sum_of(self.checked.type_of(id)) } else { function.run };
        self.add(Op::Call { run, count: operands.len() as u8, price }, 1 - operands.len() as i64);
        Ok(())
    }

    /// Emits a membership test with a constant list. It has no cost of its own if the elements are scalars.
    fn constant_membership(&mut self, arguments: &[Id], run: Run) -> Result<(), RunError> {
        let list = self.evaluate(arguments[1])?;
        let Value::List(elements) = &list else { return Err(RunError::no_such_overload()) };
        if elements.len() == 0 {
            self.value(Value::Bool(false));
            return Ok(());
        }
        let all_scalars = elements.iter().all(|element| {
            matches!(
                element,
                Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Double(_) | Value::Text(_) | Value::Null
            )
        });
        self.emit(arguments[0], true)?;
        self.value(list);
        let price = if all_scalars { Price::Fixed(0) } else { Price::InList };
        self.add(Op::Call { run, count: 2, price }, -1);
        Ok(())
    }

    /// Checks and emits a constant regular expression, which is compiled on first use. Returns false, and emits
    /// nothing, if the constant isn't a string: the call then fails at run time.
    fn pattern(&mut self, id: Id) -> Result<bool, RunError> {
        let Value::Text(text) = self.evaluate(id)? else { return Ok(false) };
        let check = if self.scope.runs_elsewhere { go_regex::check_syntax } else { go_regex::check };
        check(&text).map_err(RunError::new)?;
        self.code.constants.push(Constant::Pattern(Pattern { text: (*text).into() }));
        self.add(Op::Constant(self.code.constants.len() as u32 - 1), 1);
        Ok(true)
    }

    fn is_accumulator(&self, id: Id) -> bool {
        *self.checked.tree.node(id) == Node::Name(ACCUMULATOR)
    }

    /// If the node is a call of `function` whose first argument is the accumulator, returns the other arguments.
    fn accumulator_call_arguments(&self, id: Id, function: &str) -> Option<&[Id]> {
        match self.checked.tree.node(id) {
            Node::Call { name, arguments, .. } if *name == function && self.is_accumulator(arguments[0]) => {
                Some(&arguments[1..])
            }
            _ => None,
        }
    }

    /// Emits a comprehension. The steps of known macros update the accumulator in place, but are charged what their
    /// expansion costs in cel-go.
    fn fold(&mut self, fold: &Fold<'e>) -> Result<(), RunError> {
        let tree = &self.checked.tree;
        let position = self.height;
        self.emit(fold.range, true)?;
        self.add(Op::BeginLoop, -1);
        self.loops += 1;
        self.emit(fold.initial, true)?;
        let depth = self.locals.len();
        self.locals.push((ACCUMULATOR, position));
        let (first, second) = fold.names;
        let next = self
            .add(Op::Next { position, end: 0, has_two_variables: second.is_some() }, 1 + i64::from(second.is_some()));
        self.locals.push((first, position + 1));
        self.locals.extend(second.map(|second| (second, position + 2)));
        let decisive = match tree.node(fold.initial) {
            Node::Bool(initial) => Some(!initial),
            _ => None,
        };
        let condition = decisive.map(|decisive| self.add(Op::While { position, decisive, end: 0 }, 0));

        // With a filter, elements that don't match continue the loop immediately.
        let (filter, step) = match tree.node(fold.step) {
            Node::Call { name: op::CONDITIONAL, arguments, .. } if self.is_accumulator(arguments[2]) => {
                (Some(arguments[0]), arguments[1])
            }
            _ => (None, fold.step),
        };
        let begin = self.next_address();
        let height = self.height;
        if let Some(filter) = filter {
            self.emit(filter, true)?;
            self.add(Op::JumpIfFalse(next), -1);
        }

        let body = |arguments: Option<&[Id]>| arguments.map(<[Id]>::to_vec);
        let kind = if let Some(arguments) =
            body(self.accumulator_call_arguments(step, op::AND).or(self.accumulator_call_arguments(step, op::OR)))
        {
            self.add(Op::Charge(1), 0);
            self.emit(arguments[0], true)?;
            if decisive == Some(false) { Step::All } else { Step::Exists }
        } else if let Some(arguments) = body(self.accumulator_call_arguments(step, op::MAP_INSERT)) {
            self.add(Op::Charge(2), 0);
            for argument in &arguments {
                self.emit(*argument, true)?;
            }
            Step::Insert(arguments.len() as u8)
        } else if let Some(arguments) = body(self.accumulator_call_arguments(step, op::ADD))
            && let Node::List(items) = tree.node(arguments[0])
        {
            // The costs of the accumulator, the list with the element, and the concatenation.
            let list = if self.is_constant(arguments[0]) { 0 } else { costs::LIST as u32 };
            self.add(Op::Charge(2 + list), 0);
            self.emit(items[0].value, true)?;
            Step::Append
        } else {
            self.emit(step, true)?;
            Step::Store
        };
        self.add_error_handler(begin, height);
        self.add(Op::Step { kind, position, next }, 0);

        self.height = position + 1;
        self.patch_jump(next);
        if let Some(condition) = condition {
            self.patch_jump(condition);
        }
        self.add(Op::EndLoop, 0);
        self.loops -= 1;
        self.locals.truncate(depth + 1);
        if self.is_accumulator(fold.result) {
            self.add(Op::Result { position }, 0);
        } else {
            self.emit(fold.result, true)?;
            self.add(Op::Keep { position }, -1);
        }
        self.locals.truncate(depth);
        Ok(())
    }
}

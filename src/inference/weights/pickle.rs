//! Interprets the pickle of a state dict, without running anything.
//!
//! A pickle is a program for a stack machine, which can import and call any Python function. This
//! machine knows three functions, and only records their arguments. A pickle has no jumps, and each
//! opcode adds at most one object and one entry to the stack, the marks or the memo. So the limit
//! on opcodes bounds the time and all of those.

mod objects;
mod opcodes;

use std::collections::BTreeMap;

pub(crate) use self::objects::PickledTensor;
use self::objects::{Objects, Value};
use self::opcodes::{Decoder, Opcode};
use crate::error::{Bomb, Unsupported, WeightsError};

/// A tensor takes 30 to 45 opcodes, and CLIP has 400 tensors.
const OPCODES_MAX: usize = 1_000_000;

#[derive(Default)]
struct Machine<'a> {
    stack: Vec<Value<'a>>,
    /// The height of the stack at each open mark. No opcode may reach below the last mark.
    marks: Vec<usize>,
    memo: Vec<Value<'a>>,
    objects: Objects<'a>,
}

/// Returns the tensors of a pickled dict, by their names.
pub(crate) fn interpret(pickle: &[u8]) -> Result<BTreeMap<&str, PickledTensor<'_>>, WeightsError> {
    let mut decoder = Decoder::new(pickle);
    let mut machine = Machine::default();
    for _ in 0..OPCODES_MAX {
        let opcode = decoder.decode_next()?;
        if let Opcode::Stop = opcode {
            return Ok(machine.objects.list_tensors(machine.top()?)?);
        }
        if let Some(result) = machine.apply(opcode)? {
            machine.stack.push(result);
        }
    }
    Err(Bomb::Pickle.into())
}

impl<'a> Machine<'a> {
    /// Takes the operands of `opcode` from the stack, and returns the value to push, if any.
    fn apply(&mut self, opcode: Opcode<'a>) -> Result<Option<Value<'a>>, WeightsError> {
        let result = match opcode {
            Opcode::Framing | Opcode::Stop => return Ok(None),
            Opcode::Mark => {
                self.marks.push(self.stack.len());
                return Ok(None);
            }
            Opcode::None => Value::None,
            Opcode::Bool => Value::Bool,
            Opcode::Int(integer) => Value::Int(integer),
            Opcode::Text(text) => Value::Text(text),
            Opcode::Global { module, name } => objects::import(module, name)?,
            Opcode::StackGlobal => match self.pop_pair()? {
                [Value::Text(module), Value::Text(name)] => objects::import(module, name)?,
                _ => return Err(WeightsError::Damaged),
            },
            Opcode::Tuple(count) => {
                let items = self.pop_many(count)?;
                self.objects.add_tuple(items)
            }
            Opcode::MarkedTuple => {
                let items = self.pop_marked()?;
                self.objects.add_tuple(items)
            }
            Opcode::EmptyDict => self.objects.add_dict(),
            Opcode::SetItem => {
                let items = self.pop_pair()?;
                self.set_items(&items)?
            }
            Opcode::SetItems => {
                let items = self.pop_marked()?;
                self.set_items(&items)?
            }
            Opcode::Put(index) => self.memoize(index)?,
            Opcode::Memoize => self.memoize(self.memo.len())?,
            Opcode::Get(index) => *self.memo.get(index).ok_or(WeightsError::Damaged)?,
            Opcode::PersistentId => {
                let id = self.pop()?;
                self.objects.load_storage(id)?
            }
            Opcode::Reduce => {
                let [function, arguments] = self.pop_pair()?;
                self.objects.call(function, arguments)?
            }
            Opcode::Build => {
                let [object, state] = self.pop_pair()?;
                self.objects.check_state(object, state)?;
                object
            }
        };
        Ok(Some(result))
    }

    /// Pops a dict, adds `items` to it, and returns it.
    fn set_items(&mut self, items: &[Value<'a>]) -> Result<Value<'a>, WeightsError> {
        let dict = self.pop()?;
        self.objects.set_items(dict, items)?;
        Ok(dict)
    }

    /// Pops a value, adds it to the memo, and returns it. Python numbers the memo consecutively.
    fn memoize(&mut self, index: usize) -> Result<Value<'a>, WeightsError> {
        if index != self.memo.len() {
            return Err(Unsupported::Pickle("a memo that is not numbered consecutively").into());
        }
        let value = self.pop()?;
        self.memo.push(value);
        Ok(value)
    }

    /// Returns the values above the last mark.
    fn operands(&self) -> &[Value<'a>] {
        &self.stack[self.marks.last().copied().unwrap_or(0)..]
    }

    fn top(&self) -> Result<Value<'a>, WeightsError> {
        self.operands().last().copied().ok_or(WeightsError::Damaged)
    }

    fn pop(&mut self) -> Result<Value<'a>, WeightsError> {
        let value = self.top()?;
        self.stack.pop();
        Ok(value)
    }

    /// Pops two values, and returns them in the order in which they were pushed.
    fn pop_pair(&mut self) -> Result<[Value<'a>; 2], WeightsError> {
        let second = self.pop()?;
        Ok([self.pop()?, second])
    }

    fn pop_many(&mut self, count: usize) -> Result<Vec<Value<'a>>, WeightsError> {
        if count > self.operands().len() {
            return Err(WeightsError::Damaged);
        }
        Ok(self.stack.drain(self.stack.len() - count..).collect())
    }

    /// Pops the last mark and the values above it.
    fn pop_marked(&mut self) -> Result<Vec<Value<'a>>, WeightsError> {
        let values = self.pop_many(self.operands().len())?;
        self.marks.pop().ok_or(WeightsError::Damaged)?;
        Ok(values)
    }
}

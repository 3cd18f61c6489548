//! The operations of clients and their answers, as one history per key.

/// An operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(u64),
    /// Sets the value if the current one is as expected (`None`: if the key is absent).
    Swap {
        /// The value that the key must have.
        expected: Option<u64>,
        /// The value to set.
        value: u64,
    },
    /// Compares like `Swap`, in a transaction without operations.
    Compare(Option<u64>),
    /// Deletes the key.
    Delete,
}

/// The answer to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The value that was read.
    Value(Option<u64>),
    /// The write took effect.
    Done,
    /// True if the comparison held, so that a swap took effect.
    Swapped(bool),
    /// No answer: the operation may have taken effect, or may do so later.
    Unknown,
}

/// One operation, with the times of its call and its answer.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The number of the client.
    pub client: usize,
    /// The operation.
    pub input: Input,
    /// The answer.
    pub output: Output,
    /// Time of the call, in nanoseconds since the start of the run.
    pub call: u64,
    /// Time of the answer, or `u64::MAX` if there was none.
    pub answer: u64,
}

/// Returns the state of one key after an operation. Returns `None` if the operation cannot have had
/// that answer in that state.
pub fn step(state: Option<u64>, operation: &Operation) -> Option<Option<u64>> {
    match (&operation.input, &operation.output) {
        (Input::Get, Output::Value(seen)) => (*seen == state).then_some(state),
        (Input::Compare(expected), Output::Swapped(held)) => {
            (*held == (*expected == state)).then_some(state)
        }
        (Input::Get | Input::Compare(_), Output::Unknown) => Some(state),
        (Input::Put(value), Output::Done | Output::Unknown) => Some(Some(*value)),
        (Input::Delete, Output::Done | Output::Unknown) => Some(None),
        (Input::Swap { expected, value }, Output::Swapped(swapped)) => {
            match (*expected == state, swapped) {
                (true, true) => Some(Some(*value)),
                (false, false) => Some(state),
                _ => None,
            }
        }
        (Input::Swap { expected, value }, Output::Unknown) => {
            Some(if *expected == state { Some(*value) } else { state })
        }
        _ => None,
    }
}

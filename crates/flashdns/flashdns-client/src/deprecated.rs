//! Former names of public items, so that programs written against earlier releases still compile. Each is
//! exported at its original path.

#[deprecated(note = "use `CreatedTsigKey`")]
pub type MadeKey = crate::types::CreatedTsigKey;

#[deprecated(note = "use `UndoResult`")]
pub type Undone = crate::types::UndoResult;

#[deprecated(note = "use `KeyRolloverRequest`")]
pub type NewRoll = crate::types::KeyRolloverRequest;

#[deprecated(note = "use `SecondaryZoneStatus`")]
pub type ZoneCopy = crate::types::SecondaryZoneStatus;

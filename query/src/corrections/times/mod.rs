//! Times, dates and the spans between them.
//!
//! | file | what is corrected |
//! |---|---|
//! | `zones`, `short_times`, `far_times`, `years` | times with a zone, in short, far away |
//! | `mixed_zones`, `local_times` | times of several zones in one column; one that gets its zone twice |
//! | `dates` | the hours that are added to a date |
//! | `float_times` | seconds as a float that become a time |
//! | `spans`, `span_products` | how long a span is; one that is multiplied or divided, which it refuses |

pub(crate) mod dates;
pub(super) mod far_times;
pub(super) mod float_times;
pub(super) mod local_times;
pub(super) mod mixed_zones;
pub(super) mod short_times;
pub(crate) mod span_products;
pub(super) mod spans;
pub(super) mod years;
pub(super) mod zones;

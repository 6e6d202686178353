//! Integration tests of one node and of several. They form one binary, which is linked only once.

mod node;
mod peers;

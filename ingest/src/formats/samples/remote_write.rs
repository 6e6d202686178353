//! The decoder for Prometheus remote write 1.0.
//!
//! ```text
//! WriteRequest = 1: TimeSeries*   3: metadata*
//! TimeSeries   = 1: Label*   2: Sample*   3: exemplar*   4: native histogram*
//! Label        = 1: name   2: value
//! Sample       = 1: double value   2: int64 milliseconds
//! ```

use super::series::{Label, Series, is_present, tag_name};
use super::wire::{Fields, InvalidMessage};
use crate::error::Error;
use crate::rows::record::Value;
use crate::rows::{Decoder, LineError, Precision, RecordSink};

/// Decodes a `WriteRequest` after decompression. Each sample is a record.
#[derive(Clone, Copy, Debug)]
pub struct RemoteWriteDecoder;

impl Decoder for RemoteWriteDecoder {
    fn decode(&self, body: &[u8], sink: &mut RecordSink<'_>) -> Result<(), Error> {
        let mut reader = SeriesReader::default();
        let mut fields = Fields(body);
        while !sink.is_done()
            && let Some(field) = fields.next_field()?
        {
            match field {
                (1, series) => {
                    let max_labels = sink.options().limits.columns_per_table;
                    let samples = reader.read_labels(series.bytes()?, max_labels)?;
                    reader.read_samples(samples, sink)?;
                }
                // Skipping the series of version 2.0 as unknown fields would acknowledge them.
                (5, _) => return Err(InvalidMessage("it is remote write 2.0; send 1.0").into()),
                _ => {}
            }
        }
        Ok(())
    }

    fn settings(&self) -> Vec<&str> {
        vec!["remote write"]
    }
}

/// The outcome of the samples of a series so far.
#[derive(Clone, Copy, Default)]
enum SeriesState {
    #[default]
    New,
    /// All have been rejected.
    Rejected,
    /// One has been accepted, so the labels need not be resolved again.
    Accepted,
}

#[derive(Default)]
struct SeriesReader<'a> {
    series: Series<'a>,
    /// The reason for which every sample of the series is rejected, if there is one.
    defect: Option<&'static str>,
    state: SeriesState,
    /// The 1-based position of the current sample in the body.
    number: usize,
}

impl<'a> SeriesReader<'a> {
    /// Starts a `TimeSeries`. Returns its fields from the first that is not a label.
    fn read_labels(
        &mut self,
        message: &'a [u8],
        max_labels: usize,
    ) -> Result<Fields<'a>, InvalidMessage> {
        self.series.name = b"";
        self.series.labels.clear();
        self.defect = None;
        self.state = SeriesState::New;

        let mut fields = Fields(message);
        let mut rest = fields;
        let mut is_leading = true;
        while let Some((number, payload)) = fields.next_field()? {
            if number == 1 {
                self.add_label(read_label(payload.bytes()?)?, max_labels);
            }
            is_leading &= number == 1;
            if is_leading {
                rest = fields;
            }
        }
        if self.series.name.is_empty() {
            self.defect = Some("the series has no metric name: set the label __name__");
        }

        // The framing of labels under 128 bytes is ASCII, so one call usually validates them all.
        let labels = &message[..message.len() - rest.0.len()];
        self.series.source = str::from_utf8(labels).unwrap_or_default();
        Ok(rest)
    }

    #[inline]
    fn add_label(&mut self, Label { name, value }: Label<'a>, max_labels: usize) {
        match name {
            // In Prometheus, an empty label is the same as none.
            _ if value.is_empty() => {}
            b"__name__" if self.series.name.is_empty() => self.series.name = value,
            b"__name__" => self.defect = Some("duplicate label '__name__'"),
            _ if self.series.labels.len() == max_labels => {
                self.defect =
                    Some("the series has too many labels (setting max_columns_per_table)");
            }
            _ => self.series.labels.push(Label {
                name: tag_name(name),
                value,
            }),
        }
    }

    fn read_samples(
        &mut self,
        mut fields: Fields<'_>,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), InvalidMessage> {
        while !sink.is_done()
            && let Some(field) = fields.next_field()?
        {
            let number = self.number + 1;
            let result = match field {
                (2, sample) => self.append(read_sample(sample.bytes()?)?, number, sink),
                (4, _) => Err(LineError::parse(
                    "native histograms are not supported: send classic histograms, and set \
                     send_native_histograms to false"
                        .to_owned(),
                )),
                _ => continue,
            };

            self.number = number;
            if let Err(error) = result {
                self.series.reject(sink, number, error);
            }
        }
        Ok(())
    }

    #[inline]
    fn append(
        &mut self,
        Sample { value, time_ms }: Sample,
        number: usize,
        sink: &mut RecordSink<'_>,
    ) -> Result<(), LineError> {
        if let Some(defect) = self.defect {
            return Err(LineError::parse(defect.to_owned()));
        }
        if !is_present(value, sink)? {
            return Ok(());
        }

        let time = (time_ms, Precision::Millisecond);
        match self.state {
            SeriesState::Accepted => return sink.repeat(self.series.source, number, time, value),
            // The labels occur once in the body, and are resolved again.
            SeriesState::Rejected => sink.charge_bytes(self.series.record_bytes()),
            SeriesState::New => self.state = SeriesState::Rejected,
        }

        self.series.append(sink, number, time, Value::F64(value))?;
        self.state = SeriesState::Accepted;
        Ok(())
    }
}

#[derive(Default)]
struct Sample {
    value: f64,
    time_ms: i64,
}

#[inline]
fn read_label(message: &[u8]) -> Result<Label<'_>, InvalidMessage> {
    let mut label = Label::default();
    let mut fields = Fields(message);
    while let Some(field) = fields.next_field()? {
        match field {
            (1, name) => label.name = name.bytes()?,
            (2, value) => label.value = value.bytes()?,
            _ => {}
        }
    }
    Ok(label)
}

#[inline]
fn read_sample(message: &[u8]) -> Result<Sample, InvalidMessage> {
    let mut sample = Sample::default();
    let mut fields = Fields(message);
    while let Some(field) = fields.next_field()? {
        match field {
            (1, value) => sample.value = value.double()?,
            (2, time) => sample.time_ms = time.varint()?.cast_signed(),
            _ => {}
        }
    }
    Ok(sample)
}

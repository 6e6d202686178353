"""Reads a data file with pyarrow alone, by the rule in docs/design/file-formats.md."""

import struct

import pyarrow
import pyarrow.parquet

EXCEPTIONS = "\texceptions"


def single(value):
    """Rounds a float to 32 bits."""
    return struct.unpack("f", struct.pack("f", value))[0]


def read_data_file(path):
    """Returns the file with times in nanoseconds, and the original values of its packed fields."""
    file = pyarrow.parquet.ParquetFile(path)
    singles = file.metadata.metadata.get(b"alluvium.single_precision", b"").split(b",")
    table = file.read()

    columns = {}
    for field, column in zip(table.schema, table.columns, strict=True):
        if field.name + EXCEPTIONS in table.column_names:
            restore = single if field.metadata[b"PARQUET:field_id"] in singles else float
            exceptions = table[field.name + EXCEPTIONS].to_pylist()
            pairs = zip(column.to_pylist(), exceptions, strict=True)
            values = [other if value is None else restore(float(value)) for value, other in pairs]
            column = pyarrow.array(values, pyarrow.float64())
        if not field.name.endswith(EXCEPTIONS):
            columns[field.name] = column
    return pyarrow.table(columns | {"time": columns["time"].cast(pyarrow.timestamp("ns"))})

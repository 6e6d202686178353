// Tests pgjdbc, the Flight SQL JDBC driver and influxdb-java against a running server.
// tests/python/clients/test_go_and_java.py starts the server and runs this program.
//
// Usage: java Clients.java pgjdbc|flight-sql-jdbc|influxdb-java HTTP_PORT PG_PORT TOKEN

import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Timestamp;
import java.sql.Types;
import java.util.ArrayList;
import java.util.List;
import okhttp3.OkHttpClient;
import org.influxdb.InfluxDB;
import org.influxdb.InfluxDBFactory;
import org.influxdb.dto.Query;
import org.influxdb.dto.QueryResult;

public class Clients {
    static final Timestamp START = new Timestamp(1_767_225_600_000L);

    public static void main(String[] args) throws Exception {
        String http = "127.0.0.1:" + args[1], postgres = "127.0.0.1:" + args[2], token = args[3];
        switch (args[0]) {
            case "pgjdbc" -> {
                String url = "jdbc:postgresql://" + postgres + "/home";
                try (Connection connection = DriverManager.getConnection(url, "any", token)) {
                    testMetadata(connection.getMetaData(), "public");
                    testPreparedStatement(connection);
                    testPostgresFeatures(connection);
                }
            }
            case "flight-sql-jdbc" -> {
                String url = "jdbc:arrow-flight-sql://" + http + "/?useEncryption=false&database=home";
                try (Connection connection = DriverManager.getConnection(url, "any", token)) {
                    expect(connection.getMetaData().getDatabaseProductName(), "alluvium");
                    testMetadata(connection.getMetaData(), "iox");
                    testPreparedStatement(connection);
                }
            }
            case "influxdb-java" -> testMessagePack("http://" + http, token);
            default -> throw new IllegalArgumentException("unknown client " + args[0]);
        }
        // The clients leave threads behind.
        System.exit(0);
    }

    static void expect(Object actual, Object expected) {
        if (!expected.equals(actual)) {
            throw new AssertionError("got " + actual + ", expected " + expected);
        }
    }

    static List<String> column(ResultSet rows, String name) throws SQLException {
        List<String> values = new ArrayList<>();
        try (rows) {
            while (rows.next()) {
                values.add(rows.getString(name));
            }
        }
        return values;
    }

    static void testMetadata(DatabaseMetaData metadata, String schema) throws SQLException {
        expect(column(metadata.getSchemas(), "TABLE_SCHEM").contains(schema), true);
        expect(column(metadata.getCatalogs(), "TABLE_CAT").isEmpty(), false);
        ResultSet tables = metadata.getTables(null, schema, "%", new String[] {"TABLE"});
        expect(column(tables, "TABLE_NAME"), List.of("Mixed Case", "m"));
        expect(column(metadata.getColumns(null, schema, "Mixed Case", "%"), "COLUMN_NAME"), List.of("time", "Value"));
        expect(
                column(metadata.getColumns(null, schema, "Mixed Case", "%"), "DATA_TYPE"),
                List.of(String.valueOf(Types.TIMESTAMP), String.valueOf(Types.DOUBLE)));
        expect(column(metadata.getPrimaryKeys(null, schema, "m"), "COLUMN_NAME"), List.of());
        expect(column(metadata.getImportedKeys(null, schema, "m"), "FK_NAME"), List.of());
    }

    static void testPreparedStatement(Connection connection) throws SQLException {
        String sql = "SELECT time, v, n FROM m WHERE h = ? AND time > ? AND n < ?";
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            // From the sixth execution on, pgjdbc uses a named statement and binary results.
            for (int run = 0; run < 8; run++) {
                statement.setString(1, "a");
                statement.setTimestamp(2, START);
                statement.setLong(3, 10 + run);
                try (ResultSet rows = statement.executeQuery()) {
                    expect(rows.next(), true);
                    expect(rows.getTimestamp("time").getTime() - START.getTime(), 60_000L);
                    expect(rows.getDouble("v"), 2.5);
                    expect(rows.getLong("n"), 2L);
                    expect(rows.next(), false);
                }
            }
        }
    }

    static void testPostgresFeatures(Connection connection) throws SQLException {
        DatabaseMetaData metadata = connection.getMetaData();
        expect(column(metadata.getTypeInfo(), "TYPE_NAME").contains("float8"), true);
        expect(metadata.getSQLKeywords().contains("ilike"), true);
        expect(column(metadata.getFunctions(null, "public", "%"), "FUNCTION_NAME"), List.of());
        expect(column(metadata.getIndexInfo(null, "public", "m", false, false), "INDEX_NAME"), List.of());
        expect(connection.getSchema(), "public");
        expect(connection.isValid(60), true);
        // A fetch size takes effect only in a transaction block.
        connection.setAutoCommit(false);
        try (Statement statement = connection.createStatement()) {
            statement.setFetchSize(100);
            expect(column(statement.executeQuery("SELECT * FROM generate_series(1, 250)"), "value").size(), 250);
        }
        connection.commit();
    }

    static void testMessagePack(String url, String token) {
        InfluxDB.ResponseFormat format = InfluxDB.ResponseFormat.MSGPACK;
        try (InfluxDB client = InfluxDBFactory.connect(url, "any", token, new OkHttpClient.Builder(), format)) {
            QueryResult result = client.query(new Query("SELECT v FROM m WHERE h = 'b'", "home"));
            List<Object> row = result.getResults().get(0).getSeries().get(0).getValues().get(0);
            expect(row, List.of(START.getTime() * 1_000_000, 88.0));
        }
    }
}

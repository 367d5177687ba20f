import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.util.Scanner;

/** HikariCP with explicit transactions. See `Client` in test-pools for the protocol. */
public class Client {
    public static void main(String[] args) {
        var scheme = args[0].equals("hikari-pgjdbc") ? "postgresql" : "mysql";
        var pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:" + scheme + "://127.0.0.1:" + args[1] + "/app?user=app&password=" + args[2]);

        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            var sql = input.nextLine();
            var result = "ok";
            try (var connection = pool.getConnection(); var statement = connection.createStatement()) {
                connection.setAutoCommit(false);
                statement.executeUpdate(sql);
                connection.commit();
            } catch (SQLException error) {
                result = error.toString().replace('\n', ' ');
            }
            System.out.println(result);
        }
    }
}

import com.zaxxer.hikari.HikariDataSource;
import java.sql.SQLException;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;

/** Runs transactions on a default HikariCP pool until stdin closes. Prints the server processes, queries and errors. */
class HikariWorkload {
    public static void main(String[] args) throws Exception {
        var pool = new HikariDataSource();
        pool.setJdbcUrl(args[0]);
        pool.setUsername("app");
        pool.setPassword(System.getenv("PGPASSWORD"));
        Set<Integer> backends = ConcurrentHashMap.newKeySet();
        var queries = new AtomicInteger();
        var errors = new AtomicInteger();
        for (int i = 0; i < 10; i++) {
            var thread = new Thread(() -> {
                while (true) {
                    try (var connection = pool.getConnection();
                            var rows = connection.createStatement().executeQuery("select pg_backend_pid(), pg_sleep(0.3)")) {
                        rows.next();
                        backends.add(rows.getInt(1));
                        queries.incrementAndGet();
                    } catch (SQLException error) {
                        System.err.println(error);
                        errors.incrementAndGet();
                    }
                }
            });
            thread.setDaemon(true);
            thread.start();
        }
        while (backends.size() < 10 && errors.get() == 0) {
            Thread.sleep(50);
        }
        System.out.println("ready");
        System.in.read();
        System.out.println(backends.size() + " " + queries + " " + errors);
    }
}

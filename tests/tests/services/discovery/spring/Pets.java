package pets;

import java.util.stream.Collectors;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;

/** An application that registers with whichever registry has its client on the class path, and says what it finds there. */
@SpringBootApplication
@RestController
public class Pets {
    private final DiscoveryClient discovery;

    Pets(DiscoveryClient discovery) {
        this.discovery = discovery;
    }

    @GetMapping("/find")
    String find(@RequestParam("name") String name) {
        return discovery.getInstances(name).stream().map(found -> found.getUri().toString()).collect(Collectors.joining(" "));
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Pets.class, arguments);
    }
}

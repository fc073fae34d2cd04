package shop;

import java.util.List;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.context.config.annotation.RefreshScope;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** Shows over HTTP what Spring Cloud Consul has configured and found. */
@SpringBootApplication
public class Shop {
    public static void main(String[] arguments) {
        SpringApplication.run(Shop.class, arguments);
    }

    @RefreshScope
    @RestController
    public static class Settings {
        @Value("${shop.greeting}")
        private String greeting;

        @GetMapping("/greeting")
        public List<String> greeting() {
            return List.of(greeting);
        }
    }

    @RestController
    public record Services(DiscoveryClient discovery) {
        @GetMapping("/services")
        public List<String> names() {
            return discovery.getServices();
        }

        @GetMapping("/services/{name}")
        public List<String> instances(@PathVariable String name) {
            return discovery.getInstances(name).stream().map(one -> one.getUri().toString()).sorted().toList();
        }
    }
}

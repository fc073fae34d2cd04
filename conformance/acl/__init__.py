"""ACL tests: the recorded permission matrix, logins, a rollout, and interoperation with Consul."""

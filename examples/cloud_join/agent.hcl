# An agent that finds its servers by their EC2 tag. It needs the `aws` extra and a role with ec2:DescribeInstances.
data_dir   = "/var/lib/pyconsul"
retry_join = [
  "provider=aws region=eu-west-1 tag_key=role tag_value=\"consul server\"",
  # To find servers in Kubernetes, either from a pod or with the `k8s` extra and a kubeconfig:
  # "provider=k8s namespace=consul label_selector=\"app=consul,component=server\"",
]

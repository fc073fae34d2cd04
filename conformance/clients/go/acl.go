package main

import (
	"encoding/json"
	"os"
	"time"

	"github.com/hashicorp/consul/api"
)

func as(token *api.ACLToken) *api.QueryOptions { return &api.QueryOptions{Token: token.SecretID} }

func writeAs(token *api.ACLToken) error {
	_, err := client.KV().Put(&api.KVPair{Key: "team/a"}, &api.WriteOptions{Token: token.SecretID})
	return err
}

func acls() {
	acl := client.ACL()
	put("team/a", "1")
	policy := body(acl.PolicyCreate(&api.ACLPolicy{Name: "team", Rules: `key_prefix "team/" { policy = "read" }`}, nil))
	role := body(acl.RoleCreate(&api.ACLRole{Name: "team", Policies: []*api.ACLLink{{Name: "team"}}}, nil))
	token := body(acl.TokenCreate(&api.ACLToken{Roles: []*api.ACLLink{{ID: role.ID}}, ExpirationTTL: time.Hour}, nil))
	equal("a policy by name", body(acl.PolicyReadByName("team", nil)).ID, policy.ID)
	equal("a role by name", body(acl.RoleReadByName("team", nil)).Policies[0].ID, policy.ID)
	equal("a token's lifetime", token.ExpirationTime.Sub(token.CreateTime), time.Hour)
	equal("a token reads itself", body(acl.TokenReadSelf(as(token))).AccessorID, token.AccessorID)
	equal("it sees only its keys", body(client.KV().Keys("", "", as(token))), []string{"team/a"})
	refused("it may not write", writeAs(token), "403")
	policy.Rules = `key_prefix "team/" { policy = "write" }`
	body(acl.PolicyUpdate(policy, nil))
	eventually("it may after an update of the policy", func() error { return writeAs(token) }, nil)
	token.Description, role.Description = "changed", "changed"
	equal("a token is written back", body(acl.TokenUpdate(token, nil)).Description, "changed")
	equal("a role is written back", body(acl.RoleUpdate(role, nil)).Description, "changed")
	equal("clone", writeAs(body(acl.TokenClone(token.AccessorID, "copy", nil))), nil)
	equal("tokens by role", len(body(acl.TokenListFiltered(api.ACLTokenFilterOptions{Role: role.ID}, nil))), 2)
	must(acl.TokenDelete(token.AccessorID, nil))
	refused("a deleted token", writeAs(token), "ACL not found")

	method := &api.ACLAuthMethod{Name: "staff", Type: "jwt", MaxTokenTTL: time.Hour}
	check(json.Unmarshal([]byte(os.Getenv("AUTH_METHOD_CONFIG")), &method.Config))
	equal("an auth method", body(acl.AuthMethodCreate(method, nil)).MaxTokenTTL, time.Hour)
	body(acl.BindingRuleCreate(&api.ACLBindingRule{AuthMethod: "staff", BindType: api.BindingRuleBindTypeRole, BindName: "team"}, nil))
	token = body(acl.Login(&api.ACLLoginParams{AuthMethod: "staff", BearerToken: os.Getenv("BEARER_TOKEN")}, nil))
	equal("login", writeAs(token), nil)
	must(acl.Logout(&api.WriteOptions{Token: token.SecretID}))
	refused("logout", writeAs(token), "ACL not found")
}

func laterACLs() {
	acl := client.ACL()
	template := &api.ACLTemplatedPolicy{TemplateName: "builtin/service", TemplateVariables: &api.ACLTemplatedPolicyVariables{Name: "web"}}
	token := body(acl.TokenCreate(&api.ACLToken{TemplatedPolicies: []*api.ACLTemplatedPolicy{template}, Roles: []*api.ACLLink{{Name: "team"}}}, nil))
	equal("a templated policy", passing("web", as(token))(), "web2")
	equal("templated policies are listed", body(acl.TemplatedPolicyList(nil))["builtin/dns"].TemplateName, "builtin/dns")
	equal("tokens by service", len(body(acl.TokenListFiltered(api.ACLTokenFilterOptions{ServiceName: "web"}, nil))), 1)
	equal("an expanded token", body(acl.TokenReadExpanded(token.AccessorID, nil)).ExpandedRoles[0].Name, "team")
	equal("filtered results are marked", meta(client.KV().List("", as(token))).ResultsFilteredByACLs, true)
	equal("an unknown policy", body(acl.PolicyReadByName("none", nil)), nil)
	equal("the read-only policy", body(acl.PolicyReadByName("builtin/global-read-only", nil)) != nil, true)
	_, err := client.Agent().UpdateDNSToken(token.SecretID, nil)
	equal("the agent takes a token for DNS", err, nil)
	_, err = client.Agent().UpdateConfigFileRegistrationToken(token.SecretID, nil)
	equal("and one for its configured services", err, nil)
}

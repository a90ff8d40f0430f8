package main

import (
	"errors"
	"fmt"
	"reflect"

	"github.com/apache/pulsar-client-go/pulsaradmin/pkg/utils"
)

// terraform makes the calls of the Terraform provider for namespaces and topics, with the library that it uses. Whatever is read back
// otherwise than it was set would be a change in every plan.
func terraform(w *world) error {
	const name = "terraform/n"
	namespace, err := utils.GetNamespaceName(name)
	if err != nil {
		return err
	}
	topic, err := utils.GetTopicName(name + "/t")
	if err != nil {
		return err
	}
	spaces, topics, n, t := w.admin.Namespaces(), w.admin.Topics(), *namespace, *topic
	clusters, partitions, mode := []string{"standalone"}, 2, utils.DeleteWhenNoSubscriptions
	retention, idle := utils.NewRetentionPolicies(60, 100), utils.NewInactiveTopicPolicies(&mode, 600, true)
	quota := utils.NewBacklogQuota(1<<20, -1, utils.ProducerException)
	quotas := map[utils.BacklogQuotaType]utils.BacklogQuota{utils.DestinationStorage: quota}
	rate := utils.DispatchRate{DispatchThrottlingRateInMsg: 50, DispatchThrottlingRateInByte: 2048, RatePeriodInSecond: 5}
	creation := utils.TopicAutoCreationConfig{Allow: true, Type: utils.Partitioned, Partitions: &partitions}
	grants := map[string][]utils.AuthAction{"app": {"produce", "consume"}}
	return errors.Join(
		w.admin.Tenants().Create(utils.TenantData{Name: "terraform", AllowedClusters: clusters}),
		spaces.CreateNamespace(name),
		is([]string{name})(spaces.GetNamespaces("terraform")),
		is("")(spaces.GetNamespaceAntiAffinityGroup(name)),
		stays(name, clusters, spaces.SetNamespaceReplicationClusters, spaces.GetNamespaceReplicationClusters),
		stays(name, retention, spaces.SetRetention, spaces.GetRetention),
		stays(name, utils.NewPersistencePolicies(1, 1, 1, 0.5), spaces.SetPersistence, spaces.GetPersistence),
		stays(name, 3600, spaces.SetNamespaceMessageTTL, spaces.GetNamespaceMessageTTL),
		stays(n, rate, spaces.SetDispatchRate, spaces.GetDispatchRate),
		stays(n, rate, spaces.SetSubscriptionDispatchRate, spaces.GetSubscriptionDispatchRate),
		stays(n, creation, spaces.SetTopicAutoCreation, spaces.GetTopicAutoCreation),
		stays(n, idle, spaces.SetInactiveTopicPolicies, spaces.GetInactiveTopicPolicies),
		stays(n, 10, spaces.SetMaxConsumersPerSubscription, spaces.GetMaxConsumersPerSubscription),
		stays(n, 11, spaces.SetMaxConsumersPerTopic, spaces.GetMaxConsumersPerTopic),
		stays(n, 12, spaces.SetMaxProducersPerTopic, spaces.GetMaxProducersPerTopic),
		stays(n, 13, spaces.SetSubscriptionExpirationTime, spaces.GetSubscriptionExpirationTime),
		stays(n, 14, spaces.SetOffloadThreshold, spaces.GetOffloadThreshold),
		stays(n, true, spaces.SetSchemaValidationEnforced, spaces.GetSchemaValidationEnforced),
		stays(n, false, spaces.SetIsAllowAutoUpdateSchema, spaces.GetIsAllowAutoUpdateSchema),
		stays(n, "BACKWARD", spaces.SetSchemaCompatibilityStrategy, spaces.GetSchemaCompatibilityStrategy),
		spaces.SetBacklogQuota(name, quota, utils.DestinationStorage), is(quotas)(spaces.GetBacklogQuotaMap(name)),
		spaces.GrantNamespacePermission(n, "app", grants["app"]), is(grants)(spaces.GetNamespacePermissions(n)),
		readable(spaces.GetPolicies(name)),
		spaces.RevokeNamespacePermission(n, "app"),

		failsWith(404, readable(topics.GetMetadata(t))),
		topics.Create(t, 1), topics.Update(t, 2),
		stays(t, map[string]string{"owner": "me"}, topics.UpdateProperties, topics.GetProperties),
		stays(t, 20, topics.SetMessageTTL, topics.GetMessageTTL),
		stays(t, 21, topics.SetMaxProducers, topics.GetMaxProducers),
		stays(t, 22, topics.SetMaxConsumers, topics.GetMaxConsumers),
		stays(t, 23, topics.SetMaxUnackMessagesPerConsumer, topics.GetMaxUnackMessagesPerConsumer),
		stays(t, 24, topics.SetMaxUnackMessagesPerSubscription, topics.GetMaxUnackMessagesPerSubscription),
		stays(t, true, topics.SetDeduplicationStatus, topics.GetDeduplicationStatus),
		stays(t, "FORWARD", topics.SetSchemaCompatibilityStrategy, topics.GetSchemaCompatibilityStrategy),
		stays(t, utils.DelayedDeliveryData{TickTime: 2000, Active: true}, topics.SetDelayedDelivery, topics.GetDelayedDelivery),
		stays(t, utils.PublishRateData{PublishThrottlingRateInMsg: 5}, topics.SetPublishRate, topics.GetPublishRate),
		stays(t, utils.DispatchRateData{DispatchThrottlingRateInMsg: 6, RatePeriodInSecond: 1}, topics.SetDispatchRate, topics.GetDispatchRate),
		topics.SetRetention(t, retention), is(retention)(topics.GetRetention(t, true)),
		topics.SetInactiveTopicPolicies(t, idle), is(idle)(topics.GetInactiveTopicPolicies(t, false)),
		topics.SetCompactionThreshold(t, 25), is(int64(25))(topics.GetCompactionThreshold(t, false)),
		topics.SetBacklogQuota(t, quota, utils.DestinationStorage), is(quotas)(topics.GetBacklogQuotaMap(t, false)),
		topics.GrantPermission(t, "app", grants["app"]), is(grants)(topics.GetPermissions(t)),
		w.admin.Subscriptions().Create(t, "s", utils.Earliest), is([]string{"s"})(w.admin.Subscriptions().List(t)),

		topics.RemoveProperty(t, "owner"), topics.RemoveMessageTTL(t), topics.RemoveRetention(t), topics.RevokePermission(t, "app"),
		topics.Delete(t, true, false), spaces.DeleteNamespace(name), w.admin.Tenants().Delete("terraform"),
	)
}

// stays sets a value and reads it back.
func stays[Of, Set, Read any](of Of, value Set, set func(Of, Set) error, get func(Of) (Read, error)) error {
	return errors.Join(set(of, value), is(value)(get(of)))
}

// is compares an answer, or what it points to.
func is(wanted any) func(any, error) error {
	return func(found any, err error) error {
		value := reflect.Indirect(reflect.ValueOf(found))
		if err != nil || !value.IsValid() || !reflect.DeepEqual(value.Interface(), wanted) {
			return fmt.Errorf("expected %#v, found %#v, %v", wanted, found, err)
		}
		return nil
	}
}

func readable(_ any, err error) error {
	return err
}
